"""The syntax of ``--reward`` and ``--judge``: an optional name, a reward source and its options.

[NAME=]PATH_OR_HUB_NAME[,label=positive][,base=MODEL][,contract=FILE]   a classifier or a LoRA adapter
[NAME=]package.module:function[,correct=1][,learned=true]   a Python function; also path/to/file.py:function
[NAME=]http://host:port[,protocol=llama-factory,tokenizer=MODEL][,correct=1][,learned=true]   a remote scorer
[NAME=]llm:http://host:port/v1,model=NAME[,prompt=FILE][,rubric=COLUMN|FILE][,compare=group]   an LLM judge
[NAME=]rule:repetition[,n=3][,max=0.2]   a built-in rule
[NAME=]KIND:TARGET[,option=value]   any other kind in ``KINDS``
"""

import json
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlsplit

from raft.core.errors import UserError
from raft.core.resources import PREFIX, located

TOKEN_VARIABLE = "RAFT_REWARD_TOKEN"
"""Environment variable with the token shared by a remote scorer and its clients."""

KEY_VARIABLE = "OPENAI_API_KEY"
"""Environment variable with the key for language models at an OpenAI-compatible endpoint."""

KINDS: dict[str, Any] = {
    "model": "raft.rewards.kinds:ModelKind",
    "function": "raft.rewards.kinds:FunctionKind",
    "remote": "raft.rewards.kinds:RemoteKind",
    "llm": "raft.rewards.kinds:JudgeKind",
    "rule": "raft.rewards.kinds:RuleKind",
}
"""The kinds of reward source: each a ``raft.rewards.kinds.Kind`` subclass, or ``module:Class`` to import lazily."""
WITHOUT_PREFIX = ("model", "function", "remote")
"""Kinds that are recognised by the form of their target. The text of every other kind starts with ``KIND:``."""

_LLM_VALUES = {
    "temperature": (r"\d+(\.\d+)?|none", "a number >= 0, or none"),
    "max_tokens": (r"[1-9]\d{0,8}", "an integer >= 1"),
    "scale": (r"\d{1,9}-\d{1,9}", "two integers such as 1-10"),
    "format": ("json|text|yes_no", "json, text or yes_no"),
    "compare": ("group", "group"),
    "rubric": (".+", "a column of the prompts, or a file"),
    "key_variable": (r"\w+", "the name of an environment variable, or none"),
    "cache": ("true|false", "true or false"),
}
LLM_OPTIONS = ("model", "prompt", *_LLM_VALUES, "extra_body")
_EXTRA_BODY_EXAMPLE = 'extra_body={"reasoning_effort": "low"}'
_RESERVED_FIELDS = ("model", "messages", "tools", "max_tokens", "n", "stream")  # request fields that the toolkit sets
FILE_OPTIONS = ("prompt", "schema")
"""Options of language models and rules that name a file."""
MODEL_OPTIONS = ("label", "template", "function_to_apply", "base", "contract")
# Keys of samples.jsonl and of the metrics next to "reward/NAME_mean", which a source would overwrite.
RESERVED_NAMES = ("all", "selected", "random", "oracle", "log_ratio", "reward")

_NAMED = re.compile(r"(\w[\w.-]*)=(.+)", re.DOTALL)
FUNCTION = re.compile(r"(?:[A-Za-z_][\w.]*|[^:,]+\.py|[./][^,]+\.py):[A-Za-z_]\w*")
_DECLARATION_VALUES = {"correct": (r"-?\d*\.?\d+", "a number"), "learned": ("true|false", "true or false")}
_DECLARATION = re.compile(rf",({'|'.join(_DECLARATION_VALUES)})=([^,]*)$")
_MODEL_OPTION = re.compile(rf",({'|'.join(MODEL_OPTIONS)})=([^,]+)$")


@dataclass(frozen=True)
class RewardSpec:
    """One reward source as the user specified it.

    Attributes:
        name: key of its scores in all records; unique in a run.
        kind: a key of ``KINDS``.
        target: the path, function, address or rule.
        flag: the text that identifies it in errors, such as ``--reward rule:length``.
    """

    name: str
    kind: str
    target: str
    options: dict[str, str] = field(default_factory=dict)
    flag: str = "--reward"

    @property
    def compares(self) -> bool:
        """Whether it is an LLM judge that ranks responses against each other."""
        return self.kind == "llm" and "compare" in self.options

    @property
    def extra_body(self) -> dict[str, Any]:
        """The user's own fields for every request to a language model."""
        return dict(json.loads(self.options.get("extra_body", "{}")))


def parse_specs(texts: Sequence[str], flag: str = "--reward") -> list[RewardSpec]:
    """Parse the values of a flag. A source without ``NAME=`` is named after its target; duplicates get _2, _3, ..."""
    specs: list[RewardSpec] = []
    for text in texts:
        spec, is_named = _parse(text, f"{flag} {text}")
        taken = [other.name for other in specs]
        if is_named and spec.name in taken:
            raise UserError(f"{spec.flag}: the name {spec.name} is taken by another source; choose another.")
        name, number = spec.name, 2
        while name in taken:
            name, number = f"{spec.name}_{number}", number + 1
        specs.append(replace(spec, name=name))
    return specs


def _parse(text: str, flag: str) -> tuple[RewardSpec, bool]:
    if re.match(r"(\w[\w.-]*=)?(llm:)?https?://[^/]*@", text):
        # Flags are written to the run directory, so they must not contain a password.
        variable = KEY_VARIABLE if "llm:" in text else TOKEN_VARIABLE
        raise UserError(
            f"{flag.split()[0]} http://...: put a password into the environment variable {variable} instead."
        )
    if "llm:http" in text and _may_have_key(text):
        raise UserError(
            f"{flag.split()[0]} llm:...: found what may be a key, expected ,key_variable=NAME with the name of an "
            "environment variable that holds it, without $."
        )
    name_match = _NAMED.fullmatch(text)
    name, rest = (name_match.group(1), name_match.group(2)) if name_match else ("", text)
    if name in RESERVED_NAMES:
        raise UserError(f"{flag}: the name {name} is reserved; choose another.")
    rest, declared = _without_declarations(rest)
    prefix, colon, after_prefix = rest.partition(":")
    if rest.startswith(("http://", "https://")):
        spec = _parse_scorer(rest, flag)
    elif rest.startswith(("llm:http://", "llm:https://")):
        spec = _llm(after_prefix, flag)
    elif rest.startswith("rule:"):
        target, _, options = after_prefix.partition(",")
        spec = RewardSpec(target, "rule", target, parse_options(options, flag), flag)
    elif colon and prefix in KINDS and prefix not in (*WITHOUT_PREFIX, "llm"):
        target, _, options = after_prefix.partition(",")
        spec = RewardSpec(prefix, prefix, target, parse_options(options, flag), flag)
    elif FUNCTION.fullmatch(rest) and not rest.startswith(PREFIX):
        spec = RewardSpec(_unreserved(rest.rpartition(":")[2], "function"), "function", rest, flag=flag)
    else:
        spec = _model(rest, flag)
    for option, value in declared.items():
        pattern, expected = _DECLARATION_VALUES[option]
        if spec.kind not in ("function", "remote") or not re.fullmatch(pattern, value.lower()):
            raise UserError(f"{flag}: {option}: got {value!r}, expected {expected}, after a function or an address.")
        spec = replace(spec, options=spec.options | {option: value.lower()})
    return (replace(spec, name=name) if name else spec), bool(name)


def _without_declarations(text: str) -> tuple[str, dict[str, str]]:
    """Split off trailing ``,correct=`` and ``,learned=``. Rules keep both as options; custom kinds keep ``learned``."""
    declared, prefix = {}, text.partition(":")[0]
    is_custom_kind = prefix in KINDS and prefix not in (*WITHOUT_PREFIX, "llm")
    while (
        prefix != "rule" and (option := _DECLARATION.search(text)) and not (is_custom_kind and option[1] == "learned")
    ):
        declared[option[1]], text = option[2], text[: option.start()]
    return text, declared


def _may_have_key(text: str) -> bool:
    """Whether an endpoint's text may contain an API key: as an option, or as the value of ``key_variable``."""
    text = re.sub(r"\{.*\}", "", text)
    unknown = [name for name in re.findall(r",key_variable=([^,]*)", text) if name not in os.environ]
    are_names = all(re.fullmatch(r"[A-Z_][A-Z\d_]*|[A-Za-z_]\w{0,23}", name) for name in unknown)
    return not are_names or bool(re.search(r"(?i)[,?&][\w-]*(?:key|token)=", text))


def _unreserved(name: str, kind: str) -> str:
    return f"{name}_{kind}" if name in RESERVED_NAMES else name


def _parse_address(target: str, flag: str) -> RewardSpec:
    try:
        parts = urlsplit(target)
        host, _ = parts.hostname, parts.port  # raises for a port that is not a number
        (host or "").encode("idna")  # fail here, since the socket's later error would name no flag
    except ValueError as error:
        raise UserError(f"{flag}: {error}.") from error
    if not host or parts.query or parts.fragment or not re.fullmatch(r"[!-~]+", target):
        raise UserError(f"{flag}: expected http://HOST:PORT[/PATH] in ASCII without spaces.")
    return RewardSpec("remote", "remote", target.rstrip("/"), flag=flag)


def _parse_scorer(text: str, flag: str) -> RewardSpec:
    target, *rest = re.split(r",(?=protocol=|tokenizer=)", text, maxsplit=1)
    options = parse_options("".join(rest), flag)
    if options and (options.keys() != {"protocol", "tokenizer"} or options["protocol"] != "llama-factory"):
        raise UserError(f"{flag}: got {rest[0]}, expected protocol=llama-factory,tokenizer=MODEL.")
    return replace(_parse_address(target, flag), options=options)


def _llm(text: str, flag: str) -> RewardSpec:
    target, _, rest = text.partition(",")
    options = parse_options(rest, flag)
    if unknown := [key for key in options if key not in LLM_OPTIONS]:
        raise UserError(
            f"{flag}: unknown option {unknown[0]}, expected one of {', '.join(LLM_OPTIONS)}. "
            f"Pass the server's own fields as in {_EXTRA_BODY_EXAMPLE}."
        )
    if not options.get("model"):
        raise UserError(f"{flag}: missing option model; add ,model=NAME.")
    for name, (pattern, expected) in _LLM_VALUES.items():
        if name in options and not re.fullmatch(pattern, options[name]):
            raise UserError(f"{flag}: {name}: got {options[name]!r}, expected {expected}.")
    if len(modes := [name for name in ("rubric", "compare", "scale") if name in options]) > 1:
        advice = " To rank by criteria, write them into prompt=FILE." * ("scale" not in modes)
        raise UserError(f"{flag}: got the options {' and '.join(modes)}, expected at most one of them.{advice}")
    if options.get("format") == "yes_no" and (modes or "prompt" not in options):
        conflict = f"with the option {modes[0]}" if modes else "without the option prompt"
        raise UserError(f"{flag}: got format=yes_no {conflict}, expected it with prompt=FILE, which has your question.")
    address, question_mark, query = target.partition("?")
    if query and not re.fullmatch(r"api-version=[\w.-]+", query, re.ASCII):
        raise UserError(f"{flag}: got ?{query} in the address, expected no query, or Azure's ?api-version=VERSION.")
    if re.search(r"(/openai(/v1)?/responses|\.openai\.azure\.com)/?$", address):
        raise UserError(f"{flag}: expected Azure's address for chat completions, https://HOST/openai/v1.")
    target = _parse_address(address, flag).target.removesuffix("/chat/completions") + question_mark + query
    spec = RewardSpec("llm", "llm", target, options, flag)
    if reserved := [name for name in spec.extra_body if name in _RESERVED_FIELDS]:
        remedy = f"Use the option {reserved[0]}= instead." if reserved[0] in LLM_OPTIONS else "Remove it."
        raise UserError(
            f"{flag}: extra_body: got {reserved[0]}, expected none of {', '.join(_RESERVED_FIELDS)}. {remedy}"
        )
    return spec


def _model(target: str, flag: str) -> RewardSpec:
    options: dict[str, str] = {}
    while option := _MODEL_OPTION.search(target):
        options[option.group(1)] = option.group(2)
        target = target[: option.start()]
    names = re.split(r"[/\\]", target.removeprefix(PREFIX))
    parts = [part for part in names if part not in ("", ".", "..", "final", "best")]
    if not parts:
        raise UserError(f"{flag}: expected a path, hub name, package.module:function, http://HOST:PORT or rule:NAME.")
    name = _unreserved(re.sub(r"[^\w.-]", "_", parts[-1]), "model")
    return RewardSpec(name, "model", located(target, flag), options, flag)


def suggest_target(target: str) -> str | None:
    """Suggest what the user probably meant by a target that is neither a directory nor a hub name."""
    if re.fullmatch(r"[\w.-]+:\d+(/.*)?", target):
        return f"for a remote scorer, write http://{target}"
    if target.endswith(".py"):
        return f"for a Python function, write {target}:FUNCTION"
    if re.fullmatch(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)+", target):
        return f"for a Python function, write {':'.join(target.rsplit('.', 1))}"
    if "," in target and FUNCTION.fullmatch(target.partition(",")[0]):
        options = "a function has no option except correct=SCORE and learned=true"
        return f"{options}; bind its arguments with functools.partial in its file"
    if unknown := [key for key in re.findall(r",(\w+)=", target) if key not in MODEL_OPTIONS]:
        return f"unknown model option {unknown[0]}, expected one of {', '.join(MODEL_OPTIONS)}"
    return None


def parse_options(text: str, flag: str) -> dict[str, str]:
    """Parse ``n=3,max=0.2``. The value of ``pattern=`` or ``characters=`` extends to the end, commas included.

    The values of a repeated ``database=`` are joined by commas. The value of ``extra_body=`` is a JSON object.
    """
    options: dict[str, str] = {}
    while text:
        key, equals, rest = text.partition("=")
        if not equals or not re.fullmatch(r"\w+", key):
            raise UserError(f"{flag}: got the option {text!r}, expected key=value.")
        if key == "extra_body":
            value, text = _leading_object(rest, flag)
        else:
            value, _, text = (rest, "", "") if key in ("pattern", "characters") else rest.partition(",")
        value = located(value, flag) if key in (*FILE_OPTIONS, "database") else value
        options[key] = f"{options[key]},{value}" if key == "database" and key in options else value
    return options


def _leading_object(text: str, flag: str) -> tuple[str, str]:
    """Split a text into the JSON object at its start, and the options after the next comma."""
    try:
        value, end = json.JSONDecoder().raw_decode(text)
    except ValueError, RecursionError:
        value, end = None, 0
    if not isinstance(value, dict) or text[end : end + 1] not in ("", ","):
        raise UserError(
            f"{flag}: extra_body: got {text!r}, expected a JSON object as in {_EXTRA_BODY_EXAMPLE}. "
            "In a shell, put the whole value of the flag in single quotes."
        )
    return text[:end], text[end + 1 :]
