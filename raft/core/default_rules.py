"""Decide the settings that the user has left open, from a table of rules and from measurements.

A *rule* is a :class:`Default`, such as "with ``--use_lora``, the learning rate is 5e-5". A *fact* is a measurement,
such as the model's context length. All rules are applied by :func:`decide`, which has two main callers:

* :func:`derive` serves the parser. It applies the rules that need only flags, and returns a dict of defaults.
* :func:`decided` serves a stage. It applies the rules that need the given facts, and returns a new config. A stage
  passes each fact as soon as it is measured, because a later measurement needs the earlier settings::

    config = decided(config, context=2048)

A flag is *open* if no one has set it, or if its value is a placeholder such as ``auto``. Otherwise it is *fixed*, and
its rules are skipped. A run can *repeat* a stored run by reading its config.yaml. It then *inherits* the defaults that
the stored run decided.
"""

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

from raft.core.resources import located, named
from raft.core.settings import choices_in, flat_settings, given_settings, open_flags, with_derived
from raft.core.terminal import detail


class Facts(dict[str, Any]):
    """Measurements by name. A callable value is evaluated when a rule first reads it, on all ranks together."""

    def __getitem__(self, name: str) -> Any:
        if callable(fact := super().__getitem__(name)):
            fact = fact()
            self[name] = fact
        return fact

    def is_measured(self, name: str) -> bool:
        """Whether a fact needs no further measuring, because it is not a pending callable."""
        return not callable(self.get(name))


class Flags(ChainMap[str, Any]):
    """The values that a rule can read: the user's flags, and then the defaults so far.

    Attributes:
        fixed: the flags whose rules are skipped. Unlike ``given``, it includes defaults inherited from a stored run.
    """

    facts = Facts()
    fixed: Collection[str] = ()

    @property
    def given(self) -> Mapping[str, Any]:
        """Only the flags that the user has set."""
        return self.maps[0]


@dataclass(frozen=True)
class Derived:
    """A condition or a value that follows from other flags, or from facts.

    Attributes:
        text: the description in the help and the manual. The text of a condition completes "with ...".
        reads: the flags that ``function`` reads, separated by spaces. If any has changed, a repeated run decides again.
        facts: the measurements that ``function`` needs, separated by spaces.
    """

    text: str
    reads: str
    function: Callable[[Flags], Any]
    facts: str = ""


@dataclass(frozen=True)
class Default:
    """The default of a flag if all conditions in ``when`` hold. Later rules override earlier ones.

    Attributes:
        why: the reason for the default. The manual shows it only for the main flags.
        message: formats the line that the run prints, from the flags and the new value.
    """

    flag: str
    when: tuple[Derived, ...]
    value: Any
    why: str
    message: Callable[[Flags, Any], str] | None = None

    @property
    def reads(self) -> set[str]:
        """The flags on which the rule depends."""
        return {name for part in self._derived_parts for name in part.reads.split()}

    @property
    def facts(self) -> set[str]:
        """The measurements that the rule needs."""
        return {name for part in self._derived_parts for name in part.facts.split()}

    @property
    def _derived_parts(self) -> list[Derived]:
        return [part for part in (*self.when, self.value) if isinstance(part, Derived)]

    def is_decided_by(self, facts: Facts) -> bool:
        """Whether :func:`decide` handles this rule when it is called with these facts.

        With facts, the rule must need at least one of them, and no other fact: a rule that needs "context" is handled
        by a call with that fact, and by no other call. Without facts, the rule must have a condition, and need no fact.
        """
        if facts:
            return bool(self.facts) and self.facts <= facts.keys()
        return bool(self.when) and not self.facts

    def follows(self, changed: set[str], flags: Flags) -> bool:
        """Whether a change of the ``changed`` flags can change this rule's outcome.

        The rule must read a changed flag, and must not be ruled out by a condition on unchanged flags. For example, a
        rule for runs with LoRA that reads ``lora_alpha`` follows a change of that flag only if ``use_lora`` is on.
        """
        unaffected_conditions = (
            condition for condition in self.when if changed.isdisjoint(condition.reads.split()) and not condition.facts
        )
        return not self.reads.isdisjoint(changed) and all(test.function(flags) for test in unaffected_conditions)


class Decision(NamedTuple):
    """A decided value, and the reason that the run prints for it ("" to print nothing)."""

    value: Any
    reason: str


def decide(
    rules: Iterable[Default], given: Mapping[str, Any], current: Mapping[str, Any], facts: Facts, fixed: Collection[str]
) -> dict[str, Decision]:
    """Apply the rules that need these facts. Without facts, apply the rules that depend only on the given flags.

    Args:
        given: what the user chose.
        current: the values before these decisions. A config's groups already hold the unconditional defaults.
        fixed: the flags whose rules are skipped, so that nothing is measured for them.
    """
    decisions: dict[str, Decision] = {}
    defaults: dict[str, Any] = {}
    flags = Flags(dict(given), defaults, dict(current))  # a live view: later rules see what is added to ``defaults``
    flags.facts, flags.fixed = facts, fixed

    @cache  # a condition may import the user's reward
    def holds(condition: Derived) -> bool:
        return bool(condition.function(flags))

    for rule in rules:
        if rule.is_decided_by(facts) and rule.flag not in fixed and all(map(holds, rule.when)):
            value = rule.value.function(flags) if isinstance(rule.value, Derived) else rule.value
            decisions[rule.flag] = Decision(value, rule.message(flags, value) if rule.message else "")
            if not facts:  # let later rules read this value. Rules that need facts do not see each other's results
                defaults[rule.flag] = value
    return decisions


def derive(rules: Iterable[Default], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that follow from the given flags alone: without current values, facts or fixed flags."""
    return {flag: decision.value for flag, decision in decide(rules, given, {}, Facts(), ()).items()}


def unconditional_defaults(rules: Iterable[Default]) -> dict[str, Any]:
    """Return the defaults that have no condition, for the groups of a config."""
    return {rule.flag: rule.value for rule in rules if not rule.when and not isinstance(rule.value, Derived)}


def default_in(run: Mapping[str, Any], rules: Sequence[Default], flag: str, declared: Any) -> Any:
    """Return the default that ``--help`` shows for ``flag``, in a run that has the flags ``run``.

    That is ``declared`` if no rule applies. If the rule needs a measurement, it is a text such as "that of the policy".
    """
    given = {name: value for name, value in run.items() if name != flag}
    flags = Flags(given, derive(rules, given))
    for rule in reversed(rules):  # the last rule that applies wins
        if rule.flag == flag and all(not condition.facts and condition.function(flags) for condition in rule.when):
            value = flags.get(flag, rule.value)
            return rule.value.text if rule.facts or isinstance(value, Derived) else value
    return declared


def decisions_for(config: Any, facts: Facts, *, as_if_open: Collection[str] = ()) -> dict[str, Decision]:
    """Decide the open settings that follow from these facts. The flags in ``as_if_open`` count as open too."""
    decidable = open_flags(config) | {*as_if_open}
    fixed = {rule.flag for rule in config.defaults if rule.flag not in decidable}
    return decide(config.defaults, choices_in(config), flat_settings(config), facts, fixed) if facts else {}


def with_decisions[C](config: C, decisions: Mapping[str, Decision]) -> C:
    """Return the config with the decided values, whose origin stays "default"."""
    return with_derived(config, **{flag: decision.value for flag, decision in decisions.items()})


def decided[C](config: C, **facts: Any) -> C:
    """Return the config with the settings that follow from these facts, and log their reasons."""
    decisions = decisions_for(config, Facts(facts))
    for reason in dict.fromkeys(decision.reason for decision in decisions.values()):
        if reason:
            detail(reason)
    return with_decisions(config, decisions)


def with_defaults(config: Any, recorded: Mapping[str, Any], **facts: Any) -> Any:
    """Apply the parser's derived defaults to a config built in Python. A resumed run keeps its ``recorded`` values.

    Args:
        recorded: the flat settings of the run that is resumed; empty for a new run.
        facts: measurements for the rules that extend a flag's value, as the columns that rewards read extend
            ``--reference_columns``. These rules apply even if the user set the flag.
    """
    given, current = given_settings(config), flat_settings(config)

    # Derive the defaults that follow from the user's choices. ``choices`` is ``given`` without inherited values. Put
    # back an inherited learning rate, because like a chosen one it must turn off RAFT's search for a learning rate.
    choices = choices_in(config)
    if "learning_rate" in given:
        choices["learning_rate"] = current["learning_rate"]
    derived = config.dependent_defaults(choices)
    updates = {flag: value for flag, value in derived.items() if flag in current and flag not in given}

    # Add the values that follow from the facts, for any flag.
    decisions = decisions_for(config, Facts(facts), as_if_open=current)
    updates |= {flag: decision.value for flag, decision in decisions.items()}

    # Apply only real changes. Rules write a bundled file as raft:NAME (``named``), a config as its path (``located``).
    updates = {flag: value for flag, value in updates.items() if value != named(current[flag])}
    if recorded:
        updates = {flag: value for flag, value in recorded.items() if flag in updates}
    return with_derived(config, **{flag: located(value) for flag, value in updates.items()})
