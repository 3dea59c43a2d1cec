"""Run optional work (an *extra*), such as a default checkpoint or a plot, so that its failure is only a warning.

Several ranks can continue after an error only if all of them know about it. So in work that all ranks do together, wrap
each rank's part in :func:`failing_together`. Any other error ends the run, because the other ranks may be waiting in a
collective operation.

Two marks are set as attributes on an exception: ``is_known_to_all`` says that every rank raises it, and ``ends_run``
that no extra may swallow it.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, cast

from raft.core.errors import UserError, reason_of
from raft.core.signals import Stopped
from raft.core.terminal import warn_once

STRICT = "RAFT_TEST_STRICT"  # the tests set this variable, so that a warning cannot hide a bug
_current_extra: ContextVar[Extra | None] = ContextVar("extra", default=None)


@dataclass
class Extra:
    """One attempt at optional work, including the background jobs that it starts, such as the writing of files.

    Attributes:
        name: the work's name in the warning, such as "a default checkpoint".
        is_joint: all ranks do the work together.
        is_asked: the user has explicitly requested the work, so errors are raised.
        clean_up: called after a failure.
        expected: errors that never mean a bug, and so are warnings in the tests too.
        cause: the reason for the failure; "" if nothing has failed.
    """

    name: str
    is_joint: bool = False
    is_asked: bool = False
    clean_up: Callable[[], object] = lambda: None
    expected: tuple[type[Exception], ...] = ()
    cause: str = ""

    def attempt(self, *, is_job: bool = False) -> AbstractContextManager[Extra, bool]:
        """Turn an error inside the ``with`` block into a warning. ``is_job`` marks a background job."""
        return cast(Any, self._attempt(is_job))  # this return type shows mypy that errors may be swallowed

    @contextmanager
    def _attempt(self, is_job: bool) -> Iterator[Extra]:
        token = _current_extra.set(self)
        try:
            yield self
        except Stopped:
            raise
        except Exception as error:
            others_may_wait = self.is_joint and not is_job and not is_known_to_all(error)
            fails_test = STRICT in os.environ and not isinstance(error, self.expected)
            if self.is_asked or others_may_wait or fails_test or hasattr(error, "ends_run"):
                raise
            self.cause = cause_of(error)
            warn_once(f"{self.name} failed ({self.cause}); the run continues without it")
            self.clean_up()
        finally:
            _current_extra.reset(token)


def extra(name: str, *, is_joint: bool = False, is_asked: bool = False) -> AbstractContextManager[Extra, bool]:
    """Run the ``with`` block as optional work, whose failure is only a warning: see :class:`Extra`."""
    return Extra(name, is_joint, is_asked).attempt()


def run_job(job: Callable[..., object], *arguments: Any) -> None:
    """Run a background job, such as the writing of a file.

    If the job was queued within an extra, its failure is a warning, and the later jobs of that extra are skipped. The
    failure of any other job ends the run.
    """
    owner = _current_extra.get()
    try:
        if owner is None:
            job(*arguments)
        elif not owner.cause:  # nothing in this extra has failed yet
            with owner.attempt(is_job=True):
                job(*arguments)
    except Exception as error:
        vars(error)["ends_run"] = True  # so that an unrelated extra that waits for this job does not swallow it
        raise


@contextmanager
def failing_together(gather: Callable[[Any], list[Any]] | None = None) -> Iterator[None]:
    """Raise an error on all ranks if the block fails on any rank.

    The block must not wait for other ranks, except to gather sharded layers.

    Args:
        gather: replaces ``all_gather`` in a background thread.
    """
    from raft.core import distributed  # reading a run directory needs no torch

    def exchange_errors(local_error: Exception | None) -> Exception | None:
        """Share this rank's error, ``local_error``, and return the error of the lowest rank that has one."""
        if gather is None and not distributed.all_reduce_max(0 if local_error is None else 1):
            return None  # the usual case needs only this cheap collective
        return next(filter(None, (gather or distributed.all_gather)(local_error)), None)

    if gather is None and distributed.world_size() == 1:
        yield
        return
    try:
        yield
    except Exception as error:
        exchange_errors(_picklable(error))  # tells the other ranks; this rank raises its own error
        vars(error)["is_known_to_all"] = True
        raise
    remote_error = exchange_errors(None)
    if remote_error:
        vars(remote_error)["is_known_to_all"] = True
        raise remote_error


def is_known_to_all(error: BaseException | None) -> bool:
    """Whether all ranks raise an error at this point, because it comes from :func:`failing_together`."""
    from raft.core import distributed

    if error is None:
        return False
    return distributed.world_size() == 1 or hasattr(error, "is_known_to_all") or is_known_to_all(error.__cause__)


def cause_of(error: Exception) -> str:
    """Describe an error. Paths are omitted, so that a repeated failure gives the same warning."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return reason_of(error) if isinstance(error, UserError) else f"{type(error).__name__}: {reason_of(error)}"


def _picklable(error: Exception) -> Exception:
    """Copy an error as one of three simple types, which can be sent to the other ranks."""
    if isinstance(error, OSError):
        return OSError(error.errno, cause_of(error), error.filename)
    return UserError(str(error)) if isinstance(error, UserError) else RuntimeError(cause_of(error))
