"""A SandboxFusion server as the sandbox: ``POST /run_code``."""

from __future__ import annotations

import json

from raft.core import json_file
from raft.core.errors import UserError
from raft.endpoints.http_client import HttpClient, RemoteSettings
from raft.rewards.sandboxes.jobs import (
    MAX_OUTPUT,
    TIMEOUT,
    TOO_MUCH_OUTPUT,
    Exchange,
    Job,
    Outcome,
    SandboxError,
    harness,
)

PATIENCE = 60.0  # seconds that a request may take beyond its program's


class Fusion:
    """Sends each job to a server, which is responsible for isolation and limits."""

    def __init__(self, address: str) -> None:
        self.address = address.rstrip("/").removesuffix("/run_code")

    def run(self, job: Job) -> Outcome:
        """See :class:`raft.rewards.sandboxes.jobs.Sandbox`."""
        exchange = Exchange(job)
        request = {"code": harness(), "stdin": exchange.stdin, "language": "python"}
        body = json.dumps(request | {"run_timeout": job.seconds, "memory_limit_MB": job.memory}).encode()
        client = HttpClient(self.address, RemoteSettings(job.seconds + PATIENCE), token=None, flag=self.address)
        try:
            reply = client.request("POST", "/run_code", body, limit=8 * MAX_OUTPUT)
            answer = json_file.parse_object(reply, f"{self.address}: the reply")
        except UserError as error:
            raise SandboxError(str(error).rstrip(".")) from error
        result = answer.get("run_result")
        if answer.get("status") == "SandboxError" or not isinstance(result, dict) or result.get("status") == "Error":
            raise SandboxError(f"{self.address} answered {str(answer.get('message') or answer)[-200:]}")
        stdout, stderr = (str(result.get(name) or "") for name in ("stdout", "stderr"))
        limit = TIMEOUT if result.get("status") == "TimeLimitExceeded" else TOO_MUCH_OUTPUT * (len(stdout) > MAX_OUTPUT)
        return exchange.outcome(stdout, stderr, result.get("return_code") or 0, limit)
