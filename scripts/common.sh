# shellcheck shell=bash
# Shared by all scripts here; source it, do not run it. A script makes two calls:
#
#     ensure_environment             # $PYTHON: an interpreter with all requirements
#     launch align "$@"              # raft align, in one process or several
#
# Environment variables:
#     RAFT_PYTHON      interpreter: used directly if it has all requirements, else as the base of .venv
#     RAFT_VENV        directory of the managed environment (default: .venv in the repository)
#     RAFT_TORCH       cpu, gpu or cu126: the build of torch in that environment (default: by this machine)
#     NUM_PROCESSES    number of processes on this machine; the flag --nproc N overrides it
#     RAFT_DRY_RUN=1   only print the command
# For several machines, run torchrun on each of them:
#     torchrun --nnodes 2 --nproc_per_node 8 --rdzv_backend c10d --rdzv_endpoint HOST:29500 \
#         --no-python bash scripts/run_finetune.sh ...
# Commands run in the repository root, so that the defaults (data/..., output_models/...) exist. If you call a script
# from elsewhere, existing paths and all --output* paths are still relative to your directory, also in --config.

set -euo pipefail

RAFT_CALLER_DIR="$(pwd -P)"
RAFT_ROOT="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)"
RAFT_VENV="${RAFT_VENV:-$RAFT_ROOT/.venv}"
case "$RAFT_VENV" in /*) ;; *) RAFT_VENV="$RAFT_CALLER_DIR/$RAFT_VENV" ;; esac
IS_NEW_ENOUGH='import sys; sys.exit(sys.version_info < (3, 14))'
CPU_TORCH_INDEX="https://download.pytorch.org/whl/cpu"
PYTHON="${RAFT_PYTHON:-python3}"
cd "$RAFT_ROOT"

# Otherwise the tokenizers warn on every fork of a data worker.
export TOKENIZERS_PARALLELISM="${TOKENIZERS_PARALLELISM:-false}"

say() { printf '[raft] %s\n' "$*" >&2; }

die() {
    say "error: $*"
    exit 1
}

case "$(uname -s)" in
MINGW* | MSYS* | CYGWIN*)
    die "raft needs Linux or macOS. On Windows, install it in WSL: https://learn.microsoft.com/windows/wsl/install"
    ;;
esac

dry_run() { [ -n "${RAFT_DRY_RUN:-}" ] && [ "$RAFT_DRY_RUN" != 0 ]; }

print_command() {
    printf '%q ' "$@"
    printf '\n'
}

has_accelerator() {
    local tool
    # Slim containers and WSL have a GPU without nvidia-smi on the PATH.
    if [ -e /dev/kfd ] || [ -e /dev/nvidiactl ] || [ -e /usr/lib/wsl/lib/libcuda.so.1 ]; then return 0; fi
    for tool in nvidia-smi xpu-smi hl-smi npu-smi; do
        if command -v "$tool" >/dev/null 2>&1; then return 0; fi
    done
    return 1
}

# A guess for installing torch and dividing the cores; the commands themselves ask torch.
ACCELERATOR="${DS_ACCELERATOR:-}"
if [ "$(uname -s)" = Linux ] && ! has_accelerator; then ACCELERATOR="${ACCELERATOR:-cpu}"; fi

# locked FILE COMMAND...: run it in one process at a time; others wait. Without flock (macOS), run it directly.
locked() {
    local lock="$1"
    shift
    if ! command -v flock >/dev/null 2>&1; then
        "$@"
        return
    fi
    (
        if ! flock -n 9; then
            say "waiting for another script that is setting this up"
            flock 9
        fi
        "$@" 9>&-
    ) 9>"$lock"
}

# ---------------------------------------------------------------- the Python environment

# ensure_environment [EXTRA...]: set $PYTHON to an interpreter with the requirements of setup.py and of the extras.
ensure_environment() {
    if dry_run; then
        PYTHON=python
        return
    fi
    local wanted
    use_active_environment "$@" && return
    PYTHON="$RAFT_VENV/bin/python"
    wanted="$(cat setup.py constraints.txt | cksum) $RAFT_VENV"
    check_torch_build
    if ! environment_is_ready "$wanted" "$@"; then
        mkdir -p "$(dirname "$RAFT_VENV")"
        locked "$RAFT_VENV.lock" set_up_environment "$wanted" "$@"
    fi
}

has_torch() {
    local path
    for path in "$RAFT_VENV"/lib/python*/site-packages/torch-*"${1:-}".dist-info; do
        if [ -e "$path" ]; then return 0; fi
    done
    return 1
}

has_cpu_torch() { has_torch +cpu; }

has_needless_cu126() {
    local build
    has_torch +cu126 && build="$("$PYTHON" -m raft.core.devices 2>/dev/null)" && [ -z "$build" ]
}

lacks_gpu_torch() {
    case "${RAFT_TORCH:-}" in
        gpu) has_cpu_torch || { [ -n "${RAFT_REPLACES_TORCH:-}" ] && has_needless_cu126; } ;;
        cu126) has_torch && ! has_torch +cu126 ;;
        *) false ;;
    esac
}

# A login node without a GPU installs torch for CPUs. Other jobs may be using that folder, so only the user changes it.
check_torch_build() {
    case "${RAFT_TORCH:-}" in
        '' | cpu | gpu | cu126) ;;
        *) die "RAFT_TORCH: got $RAFT_TORCH, expected cpu, gpu or cu126" ;;
    esac
    if [ -n "${RAFT_REPLACES_TORCH:-}" ] || [ "${RAFT_TORCH:-}" = cpu ]; then return 0; fi
    if lacks_gpu_torch || { has_cpu_torch && has_accelerator && [ "${DS_ACCELERATOR:-}" != cpu ]; }; then
        local found="torch for CPUs, which cannot use a GPU"
        has_cpu_torch || found="another build of torch than $RAFT_TORCH"
        say "$RAFT_VENV has $found. When no job uses that folder, run:"
        say "    $(print_command env "RAFT_VENV=$RAFT_VENV" bash "$RAFT_ROOT/scripts/set_up.sh" "${RAFT_TORCH:-gpu}")"
        die "nothing was installed; to train on the CPU instead, set RAFT_TORCH=cpu"
    fi
}

# The user's own environment is used unchanged; nothing is ever installed into it.
use_active_environment() {
    local prefix="${VIRTUAL_ENV:-${CONDA_PREFIX:-}}" candidate lacking installer install="" pins=" -c '$RAFT_ROOT/constraints.txt'"
    if [ -n "${RAFT_PYTHON:-}" ]; then
        command -v "$RAFT_PYTHON" >/dev/null || die "RAFT_PYTHON: got $RAFT_PYTHON, expected a Python interpreter"
        missing_packages "$RAFT_PYTHON" "$@" >/dev/null || return 1
        PYTHON="$RAFT_PYTHON"
        return 0
    fi
    if [ -z "$prefix" ] || [ "$prefix" -ef "$RAFT_VENV" ]; then return 1; fi
    candidate="$prefix/bin/python"
    [ -x "$candidate" ] || die "the active environment $prefix has no bin/python; deactivate or repair it"
    if lacking="$(missing_packages "$candidate" "$@")"; then
        PYTHON="$candidate"
        return 0
    fi
    # conda activates its base environment in every shell, so being active does not mean that the user chose it.
    if [ -z "${VIRTUAL_ENV:-}" ] && [ "${CONDA_DEFAULT_ENV:-}" = base ]; then return 1; fi
    if [[ "$lacking" == python\>* ]]; then
        die "the active environment $prefix lacks $lacking. Deactivate it: the scripts then create and use $RAFT_VENV"
    fi
    if [[ "$lacking" == *torch* && "${RAFT_TORCH:-$ACCELERATOR}" = cpu ]]; then
        install=" --extra-index-url $CPU_TORCH_INDEX"
    elif [[ "$lacking" == *torch* ]] && { [ "${RAFT_TORCH:-}" = cu126 ] || has_accelerator; }; then
        install="$(RAFT_TORCH="${RAFT_TORCH:-}" "$candidate" -m raft.core.devices)" || true # it has printed why no build fits
        if [ -n "$install" ]; then install=" $install" pins=""; fi # that build is older than the tested torch
    fi
    say "the active environment $prefix lacks these packages:"
    printf '           %s\n' "${lacking//$'\n'/$'\n'           }" >&2
    installer="$("$candidate" -c 'import raft.core.requirements as r; print(r.installer(for_torch=True))' 2>/dev/null)" || true
    say "install them:   ${installer:-$candidate -m pip install}$install$pins -e '$RAFT_ROOT${1:+[$1]}'"
    die "or deactivate the environment: the scripts then create and use $RAFT_VENV"
}

# missing_packages PYTHON [EXTRA...]: print what an interpreter lacks, one per line; false if there is anything.
missing_packages() {
    local python="$1"
    shift
    "$python" scripts/check_environment.py "$@" 2>&1
}

# The stamp, written last, contains a checksum of the requirements, then the installed extras. uv and pip can remove
# packages and leave the stamp, so the packages are checked too. An environment that uv has created needs no stamp.
environment_is_ready() {
    local wanted="$1" stamp="$RAFT_VENV/.raft-ready" found extra
    shift
    if [ ! -x "$PYTHON" ] || [ ! -e "$RAFT_VENV/bin/raft" ] || lacks_gpu_torch; then return 1; fi
    if [ -e "$RAFT_VENV.unfinished" ] || ! grep -qs '^uv = ' "$RAFT_VENV/pyvenv.cfg"; then
        { [ -f "$stamp" ] && read -r found <"$stamp" && [ "$found" = "$wanted" ]; } || return 1
        for extra in "$@"; do grep -qx "$extra" "$stamp" || return 1; done
    fi
    missing_packages "$PYTHON" "$@" >/dev/null
}

set_up_environment() {
    local wanted="$1" stamp="$RAFT_VENV/.raft-ready" started=$SECONDS extras
    environment_is_ready "$@" && return
    shift
    check_mac
    extras="$(printf '%s\n' "$@" && { sed 1d "$stamp" 2>/dev/null || true; })"
    make_venv
    rm -f "$stamp"
    : >"$RAFT_VENV/setup.log"
    if lacks_gpu_torch; then
        "$PYTHON" -m pip uninstall --yes torch >>"$RAFT_VENV/setup.log" 2>&1 || die_with_log
    elif [ "${RAFT_TORCH:-$ACCELERATOR}" = cpu ] && { has_cpu_torch || ! has_torch; }; then # keep one for GPUs
        install_cpu_torch
    fi
    if [ "${RAFT_TORCH:-$ACCELERATOR}" != cpu ] && ! has_torch; then
        if [ "${RAFT_TORCH:-}" = cu126 ] || has_accelerator; then install_gpu_torch; fi
    fi
    say "installing the toolkit and its dependencies"
    extras="$(printf '%s\n' "$extras" | sed '/^$/d' | sort -u)"
    pip_install -c "$(constraints_file)" -e "$RAFT_ROOT${extras:+[$(printf '%s' "$extras" | tr '\n' ,)]}" || die_with_log
    rm -f "$RAFT_VENV.unfinished"
    if lacks_gpu_torch; then die "pip installed torch for CPUs again; check its indexes with: pip config list"; fi
    printf '%s\n' "$wanted" ${extras:+"$extras"} >"$stamp.part"
    mv "$stamp.part" "$stamp"
    say "the environment is ready ($((SECONDS - started)) s)"
}

# pip would find no torch on these Macs, and its message does not say why.
check_mac() {
    [ "$(uname -s)" = Darwin ] || return 0
    local base machine version
    base="$(find_python)"
    machine="$("$base" -c 'import platform; print(platform.machine())')"
    version="$(sw_vers -productVersion)"
    if [ "$machine" != arm64 ]; then
        die "$base is built for $machine, but torch for macOS needs arm64. On Apple silicon, set RAFT_PYTHON to a" \
            "Python for arm64; on an Intel Mac, use Docker (docs/install.md)"
    elif [ "${version%%.*}" -lt 14 ]; then
        die "found macOS $version, but the tested torch needs 14 or later. Update macOS, or activate a virtual" \
            "environment of your own and run: pip install -e '.[dev]' (which takes an older torch)"
    fi
}

# After an interrupted pip, packages can look installed but be incomplete, so the environment is recreated. The marker
# of an unfinished set-up is outside the environment, where clearing does not remove it.
make_venv() {
    local base clear=""
    base="$(find_python)"
    if [ -e "$RAFT_VENV.unfinished" ]; then
        say "an earlier set-up was interrupted; restarting it"
        clear=--clear
    elif [ -e "$RAFT_VENV/pyvenv.cfg" ]; then
        if ! "$PYTHON" -c "$IS_NEW_ENOUGH" 2>/dev/null; then
            say "the Python of $RAFT_VENV is too old or no longer exists; recreating the environment"
            clear=--clear
        fi
    elif [ -d "$RAFT_VENV" ] && [ -n "$(ls -A "$RAFT_VENV")" ]; then
        die "$RAFT_VENV exists but is not a virtual environment; move it away or set RAFT_VENV to another directory"
    fi
    say "setting up $RAFT_VENV with $base; the first time takes one to five minutes (log: $RAFT_VENV/setup.log)"
    : >"$RAFT_VENV.unfinished"
    # An environment of uv has no pip, and may have another Python than $base.
    if [ -n "$clear" ] || ! { "$PYTHON" -c 'import pip' || "$PYTHON" -m ensurepip; } >/dev/null 2>&1; then
        "$base" -m venv ${clear:+"$clear"} "$RAFT_VENV" >&2 || die "$base could not create $RAFT_VENV (see above)"
    fi
}

find_python() {
    local candidate advice="uv python install 3.14" test="import venv, ensurepip; $IS_NEW_ENOUGH"
    if [ -n "${RAFT_PYTHON:-}" ]; then
        "$RAFT_PYTHON" -c "$test" 2>/dev/null || die "RAFT_PYTHON: $RAFT_PYTHON is not Python >= 3.14 with venv"
        printf '%s\n' "$RAFT_PYTHON"
        return
    fi
    for candidate in python3.14 python3 python3.{15..29} python; do # 3.14 first, since vLLM has no build for 3.15
        if "$candidate" -c "$test" 2>/dev/null; then
            printf '%s\n' "$candidate"
            return
        fi
    done
    [ "$(uname -s)" != Darwin ] || advice="brew install python@3.14"
    die "no Python >= 3.14 with the venv module found (try: $advice); set RAFT_PYTHON=/path/to/python to name one"
}

# The default torch on PyPI includes gigabytes of CUDA libraries. So try the CPU build first, from pip's configured
# indexes and then from PyTorch's, and fall back to PyPI.
install_cpu_torch() {
    local version
    version="$(sed -n 's/^torch==\([^ ;+]*\).*/\1/p' constraints.txt)"
    say "installing torch $version for the CPU (for GPU nodes: bash scripts/set_up.sh gpu)"
    set -- pip_install -c constraints.txt
    "$@" "torch==$version+cpu" ||
        "$@" --retries 1 --timeout 15 --extra-index-url "$CPU_TORCH_INDEX" "torch==$version+cpu" ||
        "$@" "torch==$version" || die_with_log
}

# The torch of PyPI needs a recent driver and card: see raft/core/devices.py.
install_gpu_torch() {
    local build
    if ! build="$(RAFT_TORCH="${RAFT_TORCH:-}" "$PYTHON" -m raft.core.devices)"; then
        rm -f "$RAFT_VENV.unfinished"
        die "torch cannot use this GPU (see above); to train on the CPU instead, set RAFT_TORCH=cpu"
    fi
    [ -n "$build" ] || return 0
    say "this driver or GPU needs another build of torch than that of PyPI: pip install $build"
    # shellcheck disable=SC2086 # several arguments
    pip_install $build || die_with_log
}

# Print the path of the pins. The torch for an old driver or card is older than the pinned one, and must stay.
constraints_file() {
    if has_torch +cu126; then
        grep -v '^torch==' constraints.txt >"$RAFT_VENV/constraints.txt"
        printf '%s\n' "$RAFT_VENV/constraints.txt"
    else
        echo constraints.txt
    fi
}

pip_install() {
    DS_BUILD_OPS=0 PIP_DISABLE_PIP_VERSION_CHECK=1 \
        "$PYTHON" -m pip install "$@" </dev/null >>"$RAFT_VENV/setup.log" 2>&1
}

# pip downloads everything before it installs anything, so the environment is still valid after an error of pip.
die_with_log() {
    rm -f "$RAFT_VENV.unfinished"
    tail -n 20 "$RAFT_VENV/setup.log" >&2
    die "pip failed (last lines above, full log in $RAFT_VENV/setup.log); run the script again to continue"
}

# ---------------------------------------------------------------- launching

# launch COMMAND ARGUMENTS...: run `python -m raft COMMAND ARGUMENTS...` in the requested number of processes.
launch() {
    local command="$1" num_processes
    shift
    read_arguments "$@"
    num_processes="$NPROC"
    # Under torchrun or deepspeed, this script is already one of the ranks.
    if [ -n "${RANK:-}" ] && [ -n "${WORLD_SIZE:-}" ]; then num_processes=1; fi
    set -- "$PYTHON" -m raft "$command" ${ARGUMENTS[@]+"${ARGUMENTS[@]}"}
    if [ "$num_processes" -gt 1 ]; then
        shift
        set -- "$PYTHON" -m raft.cli.launcher --standalone --nproc_per_node "$num_processes" "$@"
        # These are variables, because a torchrun that lacks one of the flags would refuse it.
        export TORCH_ELASTIC_SHUTDOWN_TIMEOUT="${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-600}" # seconds to save after a signal
        if ignores_hangup; then export PET_SIGNALS_TO_HANDLE="${PET_SIGNALS_TO_HANDLE:-SIGTERM,SIGINT,SIGQUIT}"; fi
        # torchrun would limit every process to one thread.
        if [ "$ACCELERATOR" = cpu ] && [ -z "${OMP_NUM_THREADS:-}" ]; then
            OMP_NUM_THREADS=$(($(getconf _NPROCESSORS_ONLN) / num_processes))
            [ "$OMP_NUM_THREADS" -ge 1 ] || OMP_NUM_THREADS=1
            export OMP_NUM_THREADS
        fi
    fi
    if dry_run; then
        print_command "$@"
    else
        export RAFT_CALLER_DIR # for the paths in --config files
        exec "$@"
    fi
}

# True under nohup, which torchrun would override. `trap -p` does not show that in the bash of macOS.
ignores_hangup() {
    { "$BASH" -c 'kill -HUP $$'; } 2>/dev/null
}

# Set NPROC from --nproc; copy the other arguments to ARGUMENTS, with the caller's paths made absolute.
read_arguments() {
    local flag=""
    NPROC="${NUM_PROCESSES:-1}"
    ARGUMENTS=()
    while [ $# -gt 0 ]; do
        case "$1" in
            --nproc=*) NPROC="${1#--nproc=}" ;;
            --nproc)
                [ $# -gt 1 ] || die "--nproc: expected a number of processes, such as --nproc 2"
                NPROC="$2"
                shift
                ;;
            --*=*)
                flag="${1%%=*}"
                own_path "${flag#--}" "${1#*=}"
                ARGUMENTS+=("$flag=$REPLY")
                ;;
            --*)
                flag="$1"
                ARGUMENTS+=("$1")
                ;;
            *)
                own_path "${flag#--}" "$1"
                ARGUMENTS+=("$REPLY")
                ;;
        esac
        shift
    done
    case "$NPROC" in
        '' | *[!0-9]* | 0*) die "--nproc (or NUM_PROCESSES): got \"$NPROC\", expected an integer >= 1" ;;
    esac
}

# own_path FLAG VALUE: set REPLY to VALUE, made absolute if it is a path relative to the caller's directory. FLAG is
# empty for values before the first flag. (Not printed: $(...) would strip trailing newlines, as of a stop string.)
own_path() {
    local flag="${1//-/_}" name="" rest="$2" part separator=""
    REPLY="$2"
    if [ "$RAFT_CALLER_DIR" = "$RAFT_ROOT" ] || [ -z "$2" ]; then return 0; fi
    case "$2" in /*) return 0 ;; esac
    case "$flag" in
        output*_dir | output*_path | output*_file) REPLY="$RAFT_CALLER_DIR/$2" ;;
        reward | judge | discard_rule | tools | environment | reply | candidates | benchmark) # [NAME=]PATH[:FUNCTION][,OPTION=VALUE...]
            if [[ "$2" =~ ^([A-Za-z_][A-Za-z0-9_]*=)(.*)$ ]]; then name="${BASH_REMATCH[1]}" rest="${BASH_REMATCH[2]}"; fi
            part="${rest%%[:,]*}"
            if [ -n "$part" ] && [ -e "$RAFT_CALLER_DIR/$part" ]; then REPLY="$name$RAFT_CALLER_DIR/$rest"; fi
            ;;
        '' | sampling_examples | files | config | deepspeed* | gguf | adapter | compare | models | reward_base_model | reward_contract | *_path | *_dir | *_file | *_files)
            REPLY="" rest="$2,"
            while [ -n "$rest" ]; do # several paths, separated by commas
                part="${rest%%,*}" rest="${rest#*,}"
                if [ -n "$part" ] && [ -e "$RAFT_CALLER_DIR/$part" ]; then part="$RAFT_CALLER_DIR/$part"; fi
                REPLY="$REPLY$separator$part" separator=,
            done
            ;;
    esac
}
