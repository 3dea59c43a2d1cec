"""Run work concurrently: in threads, in forked processes, or in the event loop for the user's ``async`` code."""

import asyncio
import gc
import inspect
import os
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import ContextVar, copy_context
from functools import cache
from multiprocessing.connection import Connection, Pipe
from queue import SimpleQueue
from typing import Any, NoReturn

_interrupted: ContextVar[threading.Event | None] = ContextVar("interrupted", default=None)


def on_this_gpu[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function for another thread, so that "cuda" means this rank's GPU there. A new thread starts on GPU 0."""
    torch: Any = sys.modules.get("torch")
    if not (hasattr(torch, "cuda") and torch.cuda.is_initialized()):
        return function
    index = torch.cuda.current_device()

    def run(*arguments: P.args, **options: P.kwargs) -> T:
        torch.cuda.set_device(index)
        return function(*arguments, **options)

    return run


class SharedIterator:
    """An iterator from which several threads take numbers. Any thread can close it for all threads."""

    def __init__(self, numbers: Iterator[int]) -> None:
        self.numbers, self.lock, self.closed = numbers, threading.Lock(), False

    def __iter__(self) -> Iterator[int]:
        return self

    def __next__(self) -> int:
        with self.lock:
            if self.closed:
                raise StopIteration
            return next(self.numbers)

    def close(self) -> None:
        """Stop the iteration in all threads."""
        self.closed = True


def num_cores() -> int:
    """Count the cores available to this process: the usable cores divided by the ranks on this machine."""
    usable = os.process_cpu_count() or 1
    return max(1, usable // int(os.environ.get("LOCAL_WORLD_SIZE") or 1))


def run_in_threads(work: Callable[[int], None], numbers: SharedIterator, num_threads: int) -> None:
    """Call ``work`` for every item of ``numbers``. After an exception, no further call starts.

    If ``num_threads`` is 1, the work runs in the calling thread.
    """

    def run() -> None:
        for number in numbers:
            try:
                work(number)
            except BaseException:
                numbers.close()
                raise

    if num_threads == 1:
        run()
        return
    interrupted, context = threading.Event(), copy_context()
    context.run(_interrupted.set, interrupted)  # each thread gets a copy of this context, for is_interrupted()
    with ThreadPoolExecutor(num_threads) as pool:
        try:
            futures = [pool.submit(context.copy().run, on_this_gpu(run)) for _ in range(num_threads)]
            for future in futures:
                future.result()
        except KeyboardInterrupt:
            numbers.close()
            interrupted.set()
            raise


def is_interrupted() -> bool:
    """In a thread of :func:`run_in_threads`, return whether the waiting caller has received Ctrl-C."""
    interrupted = _interrupted.get()
    return interrupted is not None and interrupted.is_set()


MAX_PROCESSES = 8  # more forks would wait for the parent, which reads all their results
MIN_PARTS_PER_FORK = 4  # with fewer parts, starting a fork does not pay off


def map_in_forks[T](work: Callable[[Any], T], parts: Sequence[Any]) -> Iterator[T]:
    """Yield ``work(part)`` for each part, in order. ``work`` must not use torch or rely on side effects.

    The parent computes the first part, which fills caches and prints warnings once. The parent also redoes the parts of
    a fork that failed or was killed, so errors are raised as in a single process.
    """
    yield from map(work, parts[:1])
    parts = parts[1:]
    num_forks = min(num_cores(), MAX_PROCESSES, len(parts) // MIN_PARTS_PER_FORK)
    if sys.platform != "linux" or num_forks < 2:  # a single fork would not be faster
        yield from map(work, parts)
        return
    with ExitStack() as stack:
        pipes: list[Connection] = []
        with suppress(OSError):  # no memory for another process
            for fork in range(num_forks):
                # With 3 forks, fork 0 gets the parts 0, 3, 6 and so on. Leaving ``stack`` kills the forks.
                pipes.append(_start_fork(work, parts[fork::num_forks], pipes, stack))
        for i, part in enumerate(parts):
            received = []  # [result], or [] if the fork sent none. None cannot mark that case, as it may be a result
            with suppress(EOFError, OSError, IndexError):  # the fork has died, or has never started
                received.append(pipes[i % num_forks].recv())
            yield received[0] if received else work(part)


def _start_fork[T](
    work: Callable[[Any], T], parts: Sequence[Any], earlier_pipes: list[Connection], stack: ExitStack
) -> Connection:
    """Fork a process that computes ``parts``. Return the pipe on which its results arrive."""
    receiver, sender = Pipe(duplex=False)
    stack.enter_context(receiver)
    with sender, warnings.catch_warnings():
        # Python warns of forking while other threads run, but the child needs none of their locks.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
        if pid == 0:  # in the child, which never returns
            _work_in_fork(work, parts, sender, [*earlier_pipes, receiver])
    stack.callback(_kill_fork, pid)
    return receiver


def _work_in_fork[T](
    work: Callable[[Any], T], parts: Sequence[Any], pipe: Connection, inherited_pipes: list[Connection]
) -> NoReturn:
    """Send the result of each part to the parent, and exit without running the parent's clean-up."""
    try:
        gc.freeze()  # garbage collection would copy every page of the parent
        os.environ["TOKENIZERS_PARALLELISM"] = "false"  # a fork does not have the parent's thread pool
        for inherited in inherited_pipes:
            inherited.close()  # so that sending fails once the parent has gone
        for part in parts:
            pipe.send(work(part))
    finally:
        os._exit(0)


def _kill_fork(pid: int) -> None:
    """Kill a fork, and wait for it to exit."""
    with suppress(ProcessLookupError, ChildProcessError):
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


_LOOP_START_LOCK = threading.Lock()
# Maps a phrase in an error message to the reason why the code that raised it needs the main thread.
_MAIN_THREAD_ERRORS = {
    "only works in main thread of the main interpreter": "it uses signal",
    "can only be used in that same thread": "it shares an SQLite connection",
}


def needs_main_thread(outcome: object) -> str | None:
    """Return why the user's code needs the main thread, or None.

    ``outcome`` is the exception that the code raised, or the error text that the code returned after catching it.
    """
    text = str(outcome) if isinstance(outcome, str | BaseException) else ""
    for error_phrase, reason in _MAIN_THREAD_ERRORS.items():
        if error_phrase in text:
            return reason
    return needs_main_thread(outcome.__cause__) if isinstance(outcome, BaseException) else None


@cache
def _event_loop(pid: int) -> asyncio.AbstractEventLoop:
    """Start the event loop of this process. ``pid`` is only the cache key, so that a fork gets its own loop."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=on_this_gpu(loop.run_forever), name="raft-tools", daemon=True).start()
    return loop


class CallTimedOut(Exception):
    """An ``async`` call was cancelled after its time limit."""


def await_if_coroutine(result: Any, timeout: float | None = None) -> Any:
    """Return ``result``, after awaiting it if it is a coroutine.

    All coroutines run in the same event loop, because async clients and locks are bound to one loop.
    """
    if not inspect.iscoroutine(result):
        return result

    async def await_with_timeout() -> tuple[Any, BaseException | None]:
        """Return the coroutine's value and error. The waiting thread raises the error."""
        task = asyncio.current_task()
        timer = loop.call_later(timeout, task.cancel) if timeout and task else None
        try:
            return await result, None
        except asyncio.CancelledError as error:
            has_timed_out = timer is not None and loop.time() + 0.001 >= timer.when()  # a timer may fire 1 ms early
            return None, CallTimedOut() if has_timed_out else error
        except SystemExit as error:  # sys.exit() in the user's code must not stop the shared event loop
            return None, error
        finally:
            if timer:
                timer.cancel()

    with _LOOP_START_LOCK:  # otherwise the first calls of several threads would each start a loop
        loop = _event_loop(os.getpid())
    value, error = asyncio.run_coroutine_threadsafe(await_with_timeout(), loop).result()
    if error:
        raise error
    return value


def run_here(job: Callable[[], Any]) -> Future[Any]:
    """Run a job in this thread, and return a finished future with its result or exception."""
    future: Future[Any] = Future()
    run_into_future(future, job)
    if isinstance(error := future.exception(), KeyboardInterrupt):
        raise error
    return future


def run_into_future(future: Future[Any], job: Callable[[], Any]) -> None:
    """Run a job, and store its result or exception in ``future``."""
    try:
        future.set_result(job())
    except BaseException as error:  # otherwise the caller would wait for the future forever
        future.set_exception(error)


class Worker:
    """A daemon thread that runs one job at a time. The first job starts the thread, which never delays the exit."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] | None = None
        self._last_job: Future[Any] | None = None
        self.has_moved = False  # whether a stuck job has forced a switch to a new thread

    def submit(self, job: Callable[[], Any]) -> Future[Any]:
        """Start a job. If the previous job is still running, use a new thread, because Python cannot stop a thread."""
        if self._last_job and not self._last_job.done():
            self.close()
            self.has_moved = True
        if self._jobs is None:
            self._jobs = SimpleQueue()
            threading.Thread(target=on_this_gpu(self._serve), args=(self._jobs,), daemon=True).start()
        future: Future[Any] = Future()
        self._last_job, context = future, copy_context()
        self._jobs.put(lambda: context.run(run_into_future, future, job))
        return future

    def close(self) -> None:
        """End the thread after its current job; a later job gets a new thread."""
        if self._jobs is not None:
            self._jobs.put(None)  # tells _serve to return
        self._jobs = None

    __del__ = close  # a discarded worker ends its thread

    @staticmethod
    def _serve(jobs: SimpleQueue[Callable[[], None] | None]) -> None:
        while job := jobs.get():
            job()
