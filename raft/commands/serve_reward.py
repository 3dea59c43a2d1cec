"""`raft serve-reward`: serve any reward source over HTTP, for runs on this machine or others.

Needs the extra ``serve`` (Starlette and uvicorn). Prints its address, answers ``GET /health`` and ``POST /score``
(``raft.rewards.remote_scorer``), batches pending requests, and shuts down on SIGINT or SIGTERM after
answering open ones. If RAFT_REWARD_TOKEN is set, clients must send it.
"""

import ipaddress
import signal
import socket
from collections.abc import Sequence
from typing import Any

from raft.algorithms.loop.anchoring import has_learned_reward
from raft.commands.step_configs import ServeRewardConfig
from raft.core import distributed
from raft.core.errors import UserError
from raft.core.requirements import install_command
from raft.models.pretrained import silence_libraries
from raft.rewards.remote_scorer import build_app, read_token
from raft.rewards.rewards import Rewards, load_rewards
from raft.rewards.source import Candidate, NoScore, Scores
from raft.rewards.spec import TOKEN_VARIABLE
from raft.runs.provenance import digest

SECONDS_TO_FINISH = 30  # for open requests after SIGINT or SIGTERM
SECONDS_TO_ASK = 20.0  # for a client to send all headers; raft.rewards.remote_scorer limits the time for the body
MAX_CONNECTIONS = 512  # beyond it, clients get status 503


def main(config: ServeRewardConfig) -> None:
    """Load the sources and serve them until a signal arrives."""
    uvicorn = _import_uvicorn()
    silence_libraries()
    token = read_token()
    check_token_for_remote_hosts(config.server.host, token)
    # A server's batches mix requests, so a score must not depend on the other responses in its batch.
    if "batch" in config.reward.normalizations():
        raise UserError("--reward_normalization: got batch, which a server does not support. Set it in raft align.")
    for spec in config.reward.specs():
        if spec.compares:
            raise UserError(f"{spec.flag}: a server gets no whole groups to rank. Pass this reward to raft align.")
    rewards = load_rewards(config.reward, trust_remote_code=config.code.trust_remote_code)

    def score(candidates: Sequence[Candidate]) -> Scores:
        scored = rewards.score(candidates, name="serve", progress=None, strict=False)
        pairs = zip(scored.rewards, scored.excluded, strict=True)  # ``excluded`` says why a response has no score
        return [reward if reason is None else NoScore(reason) for reward, reason in pairs]

    names = [source.name for source in rewards.sources]
    app = build_app(
        score,
        names=names,
        identity=_identity(rewards, config.reward.reward_combination),
        batch_size=config.reward.scoring_batch_size(on_gpu=distributed.device().type == "cuda"),
        max_bytes=round(config.server.max_request_mb * 1e6),
        token=token,
        is_learned=has_learned_reward(vars(config.reward)),  # tells clients whether a model rates the responses
    )
    with listen(config.server.host, config.server.port) as sock:
        print(f"serving {', '.join(names)} at {address(sock)}", flush=True)
        # uvicorn raises the signal again after its shutdown. Ignore that repeat, so that the command exits normally.
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signal_number, lambda *_: None)
        settings = uvicorn.Config(
            app,
            http=impatient_protocol(),
            limit_concurrency=MAX_CONNECTIONS,
            log_level="warning",
            access_log=False,
            timeout_graceful_shutdown=SECONDS_TO_FINISH,
        )
        uvicorn.Server(settings).run(sockets=[sock])
    print("stopped", flush=True)


def _identity(rewards: Rewards, combination: str) -> str:
    """Hash everything that decides the scores, so that clients notice if the server's reward changes."""
    parts: list[object] = [[reward.name, reward.identity, reward.weight, reward.scale] for reward in rewards.sources]
    return digest(parts if combination == "sum" else [*parts, combination])


def _import_uvicorn() -> Any:
    try:
        import starlette  # noqa: F401
        import uvicorn
    except ImportError as error:
        raise UserError(f"raft serve-reward needs {error.name}: {install_command('serve')}.") from error
    return uvicorn


def impatient_protocol() -> Any:
    """Return uvicorn's HTTP protocol class, extended with a timeout for receiving a request's headers."""
    from uvicorn.protocols.http.h11_impl import H11Protocol

    class ImpatientProtocol(H11Protocol):
        _header_timer: Any = None  # the timer that closes the connection if the headers do not arrive

        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            self._update_timer()

        def data_received(self, data: bytes) -> None:
            super().data_received(data)
            self._update_timer()

        def connection_lost(self, exc: Exception | None) -> None:
            self._cancel_timer()
            super().connection_lost(exc)

        def _update_timer(self) -> None:
            # Stop the timer while a request is being served, and start it while the server waits for headers. uvicorn
            # creates ``cycle``, its state of a request and response, when all headers have arrived.
            if self.cycle is not None and not self.cycle.response_complete:
                self._cancel_timer()
            elif self._header_timer is None:
                self._header_timer = self.loop.call_later(SECONDS_TO_ASK, self.transport.close)

        def _cancel_timer(self) -> None:
            if self._header_timer is not None:
                self._header_timer.cancel()
                self._header_timer = None

    return ImpatientProtocol


def check_token_for_remote_hosts(host: str, token: str | None) -> None:
    """Refuse to serve other machines without a token.

    Raises:
        UserError: if ``host`` is not a loopback address and there is no token.
    """
    try:
        is_local = ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_local = host == "localhost"
    if not is_local and token is None:
        raise UserError(f"--host {host}: reachable from other machines. Set {TOKEN_VARIABLE} in the environment first.")


def listen(host: str, port: int) -> socket.socket:
    """Open a listening socket.

    Raises:
        UserError: if the address is not available.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise UserError(f"--host {host} --port {port}: {error.strerror or error}.") from error


def address(sock: socket.socket) -> str:
    """Return a socket's URL, as ``--reward`` expects it."""
    host, port = sock.getsockname()[:2]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"
