#!/usr/bin/env bash
# Forward to speed/gpu.sh, because released manuals tell users to run this path.
exec bash "$(dirname "$0")/speed/gpu.sh" "$@"
