"""torchrun as the scripts start it: it ends with the exit code of a single process, and adds no traceback.

torchrun raises an exception after a signal, or after a rank has failed. By then the ranks have said what happened.
"""

from __future__ import annotations

import signal
import sys

from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.run import parse_args, run

_TERMINATED = (128 + signal.SIGTERM, -signal.SIGTERM)


def main() -> int:
    """Run torchrun with the arguments of this process, and return the exit code."""
    try:
        run(parse_args(sys.argv[1:]))
    except SignalException as stop:
        return 128 + int(stop.sigval)
    except ChildFailedError as error:
        # torchrun stops the other ranks with SIGTERM, so one that has ended otherwise is the cause.
        rank, failure = min(error.failures.items(), key=lambda item: item[1].exitcode in _TERMINATED)
        if failure.exitcode > 0:
            return failure.exitcode
        # 128 + n could claim that everything is saved.
        print(f"rank {rank} was killed: {signal.strsignal(-failure.exitcode)}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
