"""Find and download files on the Hugging Face hub. Fail fast when offline, where its client retries every file."""

import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Literal

from raft.core.concurrency import Worker
from raft.core.errors import UserError, nearest_path, reason_of
from raft.core.terminal import once_per_command, without_passwords

OFFLINE = "HF_HUB_OFFLINE"


@cache
def check_available(name: str, kind: Literal["models", "datasets"], where: str) -> None:
    """Check that a model or data set of the hub can be loaded: it is in the local cache, or it can be downloaded.

    If the hub is unreachable, this also puts its client into offline mode, unless the caller has imported the client.
    A successful check is cached.

    Raises:
        UserError: starting with ``where``.
    """
    caller_uses_hub = "huggingface_hub" in sys.modules  # as in a notebook, whose later downloads must still work
    why_offline = unreachable()
    obstacle = f"the hub cannot be asked for it ({why_offline})." if why_offline else cache_problem()
    is_cached = os.path.exists(cache_directory() / f"{kind}--{name.replace('/', '--')}")
    if obstacle and not is_cached:
        hint = nearest_path(name) if Path(name).parent.is_dir() else ""
        raise UserError(f"{where}: {name} does not exist here{hint}, and {obstacle}")
    if why_offline and not caller_uses_hub:
        from huggingface_hub import constants

        constants.HF_HUB_OFFLINE = True
        os.environ[OFFLINE] = "1"  # for child processes


def download_file(model: str, name: str, *, unless_absent: str = "") -> Path | None:
    """Download one file of a hub model that loading does not fetch. Return None if it is absent or the request fails.

    Args:
        unless_absent: a sentence of advice for the user. With it, None means that the file is absent or forbidden.
            Any other failure, such as a timeout, raises a UserError that ends with this sentence.
    """
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import HFValidationError

    why_offline = unreachable()
    try:
        return Path(hf_hub_download(model, name, local_files_only=why_offline is not None))
    except HFValidationError:  # not a valid hub name
        return None
    except Exception as error:
        if not is_connection_error(error):
            raise
        if not unless_absent:  # the file is optional
            return None
        status = _status_of(error)
        if status in (401, 403, 404) or _cache_knows_of(model, name):  # the file is absent or forbidden
            return None
        cause = why_offline or (f"status {status}" if status else "no answer")
        raise UserError(f"{model}: cannot find out whether it has {name} ({cause}). {unless_absent}") from error


def _status_of(error: Exception) -> int | None:
    """Return the HTTP status in an error of the hub's client or in its cause; None if no response arrived."""
    responses = (getattr(exception, "response", None) for exception in (error, error.__cause__))
    return next((response.status_code for response in responses if response is not None), None)


def _cache_knows_of(model: str, name: str) -> bool:
    """Whether the local cache can tell if a hub model has a file."""
    from huggingface_hub import try_to_load_from_cache

    if try_to_load_from_cache(model, name):  # the cached file, or a record that it does not exist
        return True
    return (folder_of(model) / ".gitattributes").is_file()  # only a download of the whole repository has this file


def is_connection_error(error: Exception) -> bool:
    """Whether the hub's client failed to get an answer; the errors of its HTTP library are not OSErrors."""
    return isinstance(error, OSError) or any(kind.__module__.startswith("httpx") for kind in type(error).__mro__)


def file_in(model: str, name: str) -> Path | None:
    """Return a file of a model in a directory or on the hub; None if the model has no such file."""
    file = Path(model, name) if Path(model).is_dir() else download_file(model, name)
    return file if file and file.is_file() else None


def folder_of(model: str) -> Path:
    """Return a model's directory. For a hub model, return the cache folder with the files downloaded so far."""
    from huggingface_hub import try_to_load_from_cache

    if Path(model).is_dir():
        return Path(model)
    for name in ("config.json", "tokenizer_config.json"):
        with suppress(ValueError):  # not a name of the hub
            if isinstance(file := try_to_load_from_cache(model, name), str):
                return Path(file).parent
    return Path(model)


def download(model: str, *, ignored: list[str], revision: str | None = None) -> Path:
    """Download the files at the top of a model's repository, except for some patterns; return their directory."""
    from huggingface_hub import snapshot_download

    try:
        return Path(
            snapshot_download(
                model, revision=revision, ignore_patterns=["*/*", *ignored], local_files_only=bool(unreachable())
            )
        )
    except Exception as error:  # network, hub and cache errors share no base class
        raise UserError(f"could not download {model}: {reason_of(error)}") from error


def unreachable() -> str | None:
    """Return the reason why the hub does not answer, or None if it answers with any status."""
    from huggingface_hub import constants

    if os.environ.get(OFFLINE, "").upper() in constants.ENV_VARS_TRUE_VALUES:
        return f"{OFFLINE} is set"
    endpoint, seconds = without_passwords(constants.ENDPOINT), constants.HF_HUB_ETAG_TIMEOUT
    try:
        _ping(constants.ENDPOINT, seconds)
    except TimeoutError:
        return f"{endpoint} does not answer within HF_HUB_ETAG_TIMEOUT={seconds} s"
    except Exception as error:  # the errors of a network and of a proxy's settings share no base class
        return f"{endpoint}: {reason_of(error)}"
    return None


@once_per_command
def _ping(endpoint: str, seconds: float) -> None:
    """Send one request with the hub's client, without retries. Only a success is remembered."""
    from huggingface_hub import get_session

    # The request runs in a thread, because the client's own timeout does not cover the lookup of a host name.
    reply = Worker().submit(lambda: get_session().head(endpoint, follow_redirects=False))
    reply.result(timeout=seconds)


def cache_problem() -> str | None:
    """Return an error message with a remedy if the hub's cache is not writable, else None."""
    folder = cache_directory().absolute()
    existing = next(path for path in (folder, *folder.parents) if os.path.exists(path))
    if existing.is_dir() and os.access(existing, os.W_OK | os.X_OK):
        return None
    variable = next(filter(os.environ.get, ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE")), "HF_HOME")
    return f"the hub's cache {folder} cannot be written to. Set {variable} to a writable directory."


def cache_directory() -> Path:
    """Return the directory in which the hub's client keeps models and data sets."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE)
