"""Keep 5/5 from losing to 6/10, if the user's own prompt leaves the scale to the judge."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from raft.rewards.candidate import Candidate
from raft.rewards.scores import Judged, NoScore, Scores


def on_one_scale(scores: Scores, candidates: Sequence[Candidate]) -> Scores:
    """Remove the ratings that name another scale than most ratings of their prompt do."""
    groups, kept = defaultdict[str, dict[int, float]](dict), [*scores]
    for i, (score, candidate) in enumerate(zip(scores, candidates, strict=True)):
        if isinstance(score, Judged) and score.out_of:
            groups[repr((candidate.group, candidate.messages))][i] = score.out_of
    for scales in groups.values():
        usual = Counter(sorted(scales.values(), reverse=True)).most_common(1)[0][0]
        for i in (i for i in scales if scales[i] != usual):
            detail = f"got one out of {scales[i]:g}, expected out of {usual:g}; name the scale in the judge's prompt"
            kept[i] = NoScore("gave a score outside its scale", detail)
    return kept
