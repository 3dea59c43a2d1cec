"""Plays episodes on one rank: the sampler writes turns while tools answer others.

Replies that come at once join the sampler at steps that depend only on the lengths of the turns, so that a run can be
repeated exactly. A slow reply joins when it is there, and the other episodes do not wait for it.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from functools import partial

from raft.data.chat.templates import ConversationTemplate
from raft.environments.agent import Agent
from raft.environments.playing import Playing
from raft.rollout.samplers.turns import Asked, Turns
from raft.rollout.samples import Turn

PATIENCE = 0.25  # seconds for which the sampler waits for replies, until one has taken longer


@dataclass
class Play:
    """The episodes that a rank plays, ``size`` at a time.

    Attributes:
        start: makes the episode of a number.
        patience: see ``PATIENCE``; None: the sampler waits for all replies.
    """

    agent: Agent
    template: ConversationTemplate | None
    turns: Turns
    start: Callable[[int], Playing]
    size: int
    patience: float | None = PATIENCE

    def __call__(self, numbers: Sequence[int], known: Mapping[int, list[Asked]]) -> Iterator[dict[int, Playing]]:
        """Yield the episodes that have ended, by number, in every step of the schedule.

        Args:
            known: the turns of episodes that were finished before a restart.
        """
        waiting, running = deque(numbers), dict[int, Playing | deque[Asked]]()
        replies, asked, finished = dict[int, Future[list[Turn]] | None](), list[Asked](), list[int]()
        with self.agent.sessions.answering() as submit:
            while waiting or running:
                while waiting and len(running) < self.size:
                    number = waiting.popleft()
                    one = running[number] = deque(known[number]) if number in known else self.start(number)
                    asked.append(one.asked(number) if isinstance(one, Playing) else one.popleft())
                self.turns.ask(asked, finished, is_last=not waiting)
                for number, answer in (self.turns.advance() if self.turns.is_busy else {}).items():
                    replies[number] = None
                    if answer and isinstance(one := running[number], Playing):
                        one.take(answer, self.template)
                        if one.turns[-1].calls or self.agent.reply:
                            replies[number] = submit(partial(self._reply, one))
                self._wait([*filter(None, replies.values())], is_idle=all(replies.values()))
                asked, finished = [], []
                for number in sorted(number for number, reply in replies.items() if reply is None or reply.done()):
                    following = self._following(number, running[number], replies.pop(number))
                    asked += [following] if following else []
                    finished += [] if following else [number]
                ended = {number: running.pop(number) for number in finished}
                yield {number: one for number, one in ended.items() if isinstance(one, Playing)}

    def _reply(self, episode: Playing) -> list[Turn]:
        """Run the calls of an episode's last turn, or ask for the user's reply; nothing ends the episode."""
        results = self.agent.sessions.results(episode.session, episode.turns[-1].calls)
        if results or episode.finish_reason == "length":
            return results
        return self.agent.replies(episode.session, episode.messages, episode.prompt.extra)

    def _wait(self, replies: Sequence[Future[list[Turn]]], *, is_idle: bool) -> None:
        """Wait for all replies while they are quick; for the first one if there is nothing else to do."""
        if wait(replies, self.patience).not_done:
            self.patience = 0.0
            if is_idle and not self.turns.is_busy:
                wait(replies, return_when=FIRST_COMPLETED)
                time.sleep(0.01)  # others that started with it follow at once, and can share its forward pass

    def _following(self, number: int, one: Playing | deque[Asked], reply: Future[list[Turn]] | None) -> Asked | None:
        if not isinstance(one, Playing):
            return one.popleft() if one else None
        continues = reply and one.continues(reply.result(), self.template, self.agent.config.max_turns)
        return one.asked(number) if continues else None
