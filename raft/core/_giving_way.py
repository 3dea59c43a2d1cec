"""Lets a derived setting give way to a choice that it would contradict."""

from __future__ import annotations

from typing import Any

from raft.core.origins import is_given


def drop_derived(group: Any, *flags: str) -> None:
    """Reset those of the flags that no one gave to the defaults of their class, in ``__post_init__``.

    The parser never derives a value that contradicts a choice, but ``dataclasses.replace`` can add the choice later.
    """
    for flag in flags:
        if not is_given(group, flag):
            object.__setattr__(group, flag, getattr(type(group), flag))
