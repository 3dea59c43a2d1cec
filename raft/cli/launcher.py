"""Run torchrun for the scripts in scripts/, and exit as a single process would: with its code, and no traceback.

torchrun raises an exception after a signal, or after a rank has failed. By then the ranks have printed the cause.
"""

import signal
import sys
from collections.abc import Mapping

from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.run import parse_args, run

from raft.core.internals.of_torch import watching_ranks


def main() -> int:
    """Run torchrun with the arguments of this process, and return the exit code."""
    with watching_ranks() as ranks:  # the processes that torchrun starts, by rank
        try:
            run(parse_args(sys.argv[1:]))
        except SignalException as stop:
            return _exit_code({rank: process.poll() for rank, process in ranks.items()}, int(stop.sigval))
        except ChildFailedError as error:  # torchrun has stopped the other ranks with SIGTERM
            codes = {rank: failure.exitcode for rank, failure in error.failures.items()}
            return _exit_code(codes, signal.SIGTERM, was_interrupted=False)
    return 0


def _exit_code(codes: Mapping[int, int | None], signal_number: int, *, was_interrupted: bool = True) -> int:
    """Combine the ranks' exit codes into one.

    A rank that receives signal N saves its work and exits with 128 + N. The result is that code only if no rank has
    failed, because it tells the user that everything is saved. After SIGTERM (15), the codes 143 and 143 give 143,
    the codes 143 and 2 give 2, and the codes 143 and -9 give 1.

    Args:
        codes: by rank. -N means that signal N killed the process, and None that the process has not ended.
        signal_number: the signal that stopped the ranks.
        was_interrupted: whether the launcher received the signal. If not, a rank that the signal killed counts as
            failed, unless another rank has saved.
    """
    saved_code, killed_code = 128 + signal_number, -signal_number
    clean_codes = [0, saved_code]
    if was_interrupted or saved_code in codes.values():
        # The signal kills a rank only before it begins to write, or after it has saved, so nothing is lost.
        clean_codes.append(killed_code)
    failed = [rank for rank in sorted(codes) if codes[rank] not in clean_codes]
    if not failed:
        return saved_code
    # Report the cause, rather than a rank that torchrun has stopped because of it.
    rank = next((rank for rank in failed if codes[rank] != killed_code), failed[0])
    code = codes[rank] or -signal.SIGKILL  # a process that has not ended counts as killed
    if code > 0:
        return code
    print(f"rank {rank} was killed: {signal.strsignal(-code)}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
