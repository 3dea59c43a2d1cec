"""The syntax of ``--reward`` and ``--judge``: an optional name, a reward source and its options.

[NAME=]PATH_OR_HUB_NAME[,label=positive][,base=MODEL][,contract=FILE]   a classifier or a LoRA adapter
[NAME=]package.module:function[,correct=1][,learned=true]   a Python function; also path/to/file.py:function
[NAME=]http://host:port[,protocol=llama-factory,tokenizer=MODEL][,correct=1][,learned=true]   a remote scorer
[NAME=]llm:http://host:port/v1,model=NAME[,prompt=FILE][,rubric=COLUMN|FILE][,compare=group]   an LLM judge
[NAME=]rule:repetition[,n=3][,max=0.2]   a built-in rule
[NAME=]KIND:TARGET[,option=value]   any other kind in ``KINDS``

The *target* is the path, function, address or rule name. ``correct=1`` declares that a source tells right from wrong
and gives a correct answer 1. ``learned=true`` declares that a model gives its scores.
"""

import json
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlsplit

from raft.core.errors import UserError
from raft.core.resources import PREFIX, located
from raft.core.terminal import without_passwords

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

FILE_OPTIONS = ("prompt", "schema")
"""Options of language models and rules that name a file."""
MODEL_OPTIONS = ("label", "template", "function_to_apply", "base", "contract")
RESERVED_NAMES = ("all", "selected", "random", "oracle", "log_ratio", "reward")
"""Keys of samples.jsonl and of the metrics next to "reward/NAME_mean", which a source would overwrite."""
FUNCTION = re.compile(r"(?:[A-Za-z_][\w.]*|[^:,]+\.py|[./][^,]+\.py):[A-Za-z_]\w*")
"""Matches ``package.module:function`` and ``path/to/file.py:function``."""

# For each option, a regular expression for its valid values, and their description in errors.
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
_DECLARATION_VALUES = {"correct": (r"-?\d*\.?\d+", "a number"), "learned": ("true|false", "true or false")}
LLM_OPTIONS = ("model", "prompt", *_LLM_VALUES, "extra_body")
_EXTRA_BODY_EXAMPLE = 'extra_body={"reasoning_effort": "low"}'
_RESERVED_FIELDS = ("model", "messages", "tools", "max_tokens", "n", "stream")  # request fields that the toolkit sets
_NAME = r"\w[\w.-]*"


@dataclass(frozen=True)
class RewardSpec:
    """One reward source as the user specified it.

    Attributes:
        name: key of its scores in all records; unique in a run.
        kind: a key of ``KINDS``.
        target: the path, function, address or rule.
        flag: the text that identifies it in messages and records, such as ``--reward rule:length``. It shows no key.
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
    def placeholders(self) -> tuple[str, ...]:
        """The names that an LLM judge's prompt must have in braces. The judge fills them, not the columns."""
        if self.compares:
            return ("responses",)
        return ("response", "criteria") if "rubric" in self.options else ("response",)

    @property
    def extra_body(self) -> dict[str, Any]:
        """The user's own fields for every request to a language model."""
        return dict(json.loads(self.options.get("extra_body", "{}")))


def parse_specs(texts: Sequence[str], flag: str = "--reward") -> list[RewardSpec]:
    """Parse the values of a flag. A source without ``NAME=`` is named after its target; duplicates get _2, _3, ..."""
    specs: list[RewardSpec] = []
    for text in texts:
        _refuse_secrets(text, flag)
        name_match = re.fullmatch(rf"({_NAME})=(.+)", text, re.DOTALL)  # "short=rule:length,max=200"
        given_name, source_text = name_match.groups() if name_match else ("", text)
        shown = without_passwords(f"{flag} {text}")
        if given_name in RESERVED_NAMES:
            raise UserError(f"{shown}: the name {given_name} is reserved; choose another.")
        spec = _parse_source(source_text, shown)
        taken = [other.name for other in specs]
        if given_name and given_name in taken:
            raise UserError(f"{spec.flag}: the name {given_name} is taken by another source; choose another.")
        name, number = given_name or spec.name, 2
        while name in taken:
            name, number = f"{spec.name}_{number}", number + 1
        specs.append(replace(spec, name=name))
    return specs


def _refuse_secrets(text: str, flag: str) -> None:
    """Raise UserError if a value may contain a password or key, since flags are written to the run directory."""
    has_password_in_url = re.match(rf"({_NAME}=)?(llm:)?https?://[^/]*@", text)  # "http://me:secret@host"
    if has_password_in_url:
        variable = KEY_VARIABLE if "llm:" in text else TOKEN_VARIABLE
        raise UserError(
            f"{flag.split()[0]} http://...: put a password into the environment variable {variable} instead."
        )
    if "llm:http" in text and _may_have_key(text):
        raise UserError(
            f"{flag.split()[0]} llm:...: found what may be a key, expected ,key_variable=NAME with the name of an "
            "environment variable that holds it, without $."
        )


def _may_have_key(text: str) -> bool:
    """Whether an endpoint's text may contain an API key: as an option, or as the value of ``key_variable``."""
    text = re.sub(r"\{.*\}", "", text)  # skip the JSON of extra_body
    if re.search(r"(?i)[,?&][\w-]*(?:key|token)=", text):  # such as ,api_key= or ?token=
        return True
    # With key_variable=$KEY, the shell passes the key itself. A key is neither a set variable nor like a name.
    unset_variables = [name for name in re.findall(r",key_variable=([^,]*)", text) if name not in os.environ]
    variable_name = r"[A-Z_][A-Z\d_]*|[A-Za-z_]\w{0,23}"  # in capitals, or shorter than a key
    return not all(re.fullmatch(variable_name, name) for name in unset_variables)


def _parse_source(text: str, flag: str) -> RewardSpec:
    """Parse a value after its ``NAME=``. The form of the text decides the kind."""
    prefix = text.partition(":")[0]
    is_prefixed_kind = prefix in KINDS and prefix not in (*WITHOUT_PREFIX, "llm")  # a rule, or the user's own kind

    # Split off the declarations: "file.py:check,correct=1" becomes "file.py:check" and {"correct": "1"}. A rule keeps
    # all its options, and the user's own kind keeps learned=.
    if prefix == "rule":
        declarations: dict[str, str] = {}
    else:
        names = ["correct"] if is_prefixed_kind else _DECLARATION_VALUES
        text, declarations = _split_trailing_options(text, names, value_pattern="[^,]*")

    # Parse the rest according to its kind.
    prefix, colon, after_prefix = text.partition(":")
    if text.startswith(("http://", "https://")):
        spec = _parse_remote_scorer(text, flag)
    elif text.startswith(("llm:http://", "llm:https://")):
        spec = _parse_llm(after_prefix, flag)
    elif colon and is_prefixed_kind:
        target, _, options = after_prefix.partition(",")
        # The first argument is the default name: "length" for rule:length, and "mine" for the user's mine:TARGET.
        spec = RewardSpec(target if prefix == "rule" else prefix, prefix, target, parse_options(options, flag), flag)
    elif FUNCTION.fullmatch(text) and not text.startswith(PREFIX):  # "raft:NAME" is a bundled model, not a function
        spec = RewardSpec(_unreserved(text.rpartition(":")[2], "function"), "function", text, flag=flag)
    else:
        spec = _parse_model(text, flag)

    # Validate the declarations, and add them to the options.
    for option, value in declarations.items():
        pattern, expected = _DECLARATION_VALUES[option]
        if spec.kind not in ("function", "remote") or not re.fullmatch(pattern, value.lower()):
            raise UserError(f"{flag}: {option}: got {value!r}, expected {expected}, after a function or an address.")
        spec = replace(spec, options=spec.options | {option: value.lower()})
    return spec


def _split_trailing_options(text: str, names: Iterable[str], *, value_pattern: str) -> tuple[str, dict[str, str]]:
    """Split the named options off the end of a text. Any other comma may be part of a path.

    "a,b/model,label=good" gives ("a,b/model", {"label": "good"}), if ``names`` has "label".
    """
    options = {}
    while option := re.search(rf",({'|'.join(names)})=({value_pattern})$", text):
        options[option[1]] = option[2]
        text = text[: option.start()]
    return text, options


def _unreserved(name: str, kind: str) -> str:
    """Append the kind to a reserved name: a function called ``reward`` becomes ``reward_function``."""
    return f"{name}_{kind}" if name in RESERVED_NAMES else name


def _parse_url(url: str, flag: str) -> str:
    """Validate an address, and return it without a trailing slash."""
    try:
        parts = urlsplit(url)
        host, _ = parts.hostname, parts.port  # raises for a port that is not a number
        (host or "").encode("idna")  # fail here, since the socket's later error would name no flag
    except ValueError as error:
        raise UserError(f"{flag}: {error}.") from error
    is_printable_ascii = re.fullmatch(r"[!-~]+", url)
    if not host or parts.query or parts.fragment or not is_printable_ascii:
        raise UserError(f"{flag}: expected http://HOST:PORT[/PATH] in ASCII without spaces.")
    return url.rstrip("/")


def _parse_remote_scorer(text: str, flag: str) -> RewardSpec:
    """Parse ``http://host:port[,protocol=llama-factory,tokenizer=MODEL]``. Any earlier comma belongs to the URL."""
    url, *rest = re.split(r",(?=protocol=|tokenizer=)", text, maxsplit=1)
    options = parse_options("".join(rest), flag)
    if options and (options.keys() != {"protocol", "tokenizer"} or options["protocol"] != "llama-factory"):
        raise UserError(f"{flag}: got {rest[0]}, expected protocol=llama-factory,tokenizer=MODEL.")
    return RewardSpec("remote", "remote", _parse_url(url, flag), options, flag)


def _parse_llm(text: str, flag: str) -> RewardSpec:
    """Parse an LLM judge after its ``llm:``, such as ``http://host:port/v1,model=NAME``."""
    url, _, rest = text.partition(",")
    options = parse_options(rest, flag)
    _check_llm_options(options, flag)
    address, question_mark, query = url.partition("?")
    if query and not re.fullmatch(r"api-version=[\w.-]+", query, re.ASCII):
        raise UserError(f"{flag}: got ?{query} in the address, expected no query, or Azure's ?api-version=VERSION.")
    if re.search(r"(/openai(/v1)?/responses|\.openai\.azure\.com)/?$", address):  # the Responses API, or a bare host
        raise UserError(f"{flag}: expected Azure's address for chat completions, https://HOST/openai/v1.")
    target = _parse_url(address, flag).removesuffix("/chat/completions") + question_mark + query
    spec = RewardSpec("llm", "llm", target, options, flag)
    for name in spec.extra_body:
        if name in _RESERVED_FIELDS:
            remedy = f"Use the option {name}= instead." if name in LLM_OPTIONS else "Remove it."
            raise UserError(f"{flag}: extra_body: got {name}, expected none of {', '.join(_RESERVED_FIELDS)}. {remedy}")
    return spec


def _check_llm_options(options: Mapping[str, str], flag: str) -> None:
    """Raise UserError if an option of an LLM judge is unknown, missing, invalid, or conflicts with another."""
    for name in options:
        if name not in LLM_OPTIONS:
            raise UserError(
                f"{flag}: unknown option {name}, expected one of {', '.join(LLM_OPTIONS)}. "
                f"Pass the server's own fields as in {_EXTRA_BODY_EXAMPLE}."
            )
    if not options.get("model"):
        raise UserError(f"{flag}: missing option model; add ,model=NAME.")
    for name, (pattern, expected) in _LLM_VALUES.items():
        if name in options and not re.fullmatch(pattern, options[name]):
            raise UserError(f"{flag}: {name}: got {options[name]!r}, expected {expected}.")
    modes = [name for name in ("rubric", "compare", "scale") if name in options]
    if len(modes) > 1:
        advice = "" if "scale" in modes else " To rank by criteria, write them into prompt=FILE."
        raise UserError(f"{flag}: got the options {' and '.join(modes)}, expected at most one of them.{advice}")
    if options.get("format") == "yes_no" and (modes or "prompt" not in options):
        conflict = f"with the option {modes[0]}" if modes else "without the option prompt"
        raise UserError(f"{flag}: got format=yes_no {conflict}, expected it with prompt=FILE, which has your question.")


def _parse_model(text: str, flag: str) -> RewardSpec:
    """Parse a path or hub name. The source is named after the model: ``runs/helpful/final`` is ``helpful``."""
    target, options = _split_trailing_options(text, MODEL_OPTIONS, value_pattern="[^,]+")
    path_parts = re.split(r"[/\\]", target.removeprefix(PREFIX))
    names = [part for part in path_parts if part not in ("", ".", "..", "final", "best")]
    if not names:
        raise UserError(f"{flag}: expected a path, hub name, package.module:function, http://HOST:PORT or rule:NAME.")
    name = _unreserved(re.sub(r"[^\w.-]", "_", names[-1]), "model")
    path = located(target, flag)  # the name of a bundled model becomes its path
    return RewardSpec(name, "model", path, options, flag)


def suggest_target(target: str) -> str | None:
    """Suggest what the user probably meant by a target that is neither a directory nor a hub name."""
    if re.fullmatch(r"[\w.-]+:\d+(/.*)?", target):  # host:port
        return f"for a remote scorer, write http://{target}"
    if target.endswith(".py"):
        return f"for a Python function, write {target}:FUNCTION"
    if re.fullmatch(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)+", target):  # module.function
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
        elif key in ("pattern", "characters"):
            value, text = rest, ""
        else:
            value, _, text = rest.partition(",")
        if key in (*FILE_OPTIONS, "database"):
            value = located(value, flag)  # a bundled file, such as raft:answer_schema, becomes its path
        if key == "database" and key in options:
            value = f"{options[key]},{value}"
        options[key] = value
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
