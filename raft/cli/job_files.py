"""Read how another tool is launched, for ``raft migrate``: from YAML, a Kubernetes job, a Python or a shell script.

Nothing is executed. A value that a script computes stays as code: Python in backticks, or shell with its ``$``.
"""

import ast
import operator
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

from raft.core.config_files import NOT_DECIMAL, load_yaml
from raft.core.errors import UserError, reason_of
from raft.core.text_files import decode

_MAX_DEPTH = 8  # follow at most N levels of variables that are defined by other variables
_KUBERNETES_KEY = re.compile(r"""(?m)^[\s{"']*apiVersion\W*:""")  # in YAML or JSON

# Python scripts
_STAGE_BY_TRAINER = {"SFT": "sft", "Reward": "reward", "DPO": "dpo", "GRPO": "grpo", "PPO": "ppo"}  # as in SFTTrainer
_TRAINER_ARGUMENTS = {
    "model": "model_name_or_path",
    "train_dataset": "dataset_path",
    "eval_dataset": "eval_dataset_path",
}
_ADAPTER_ARGUMENTS = {  # of peft's LoraConfig and Unsloth's get_peft_model
    "r": "lora_r", "target_modules": "lora_target_modules", "task_type": "lora_task_type",
    "use_gradient_checkpointing": "gradient_checkpointing", "random_state": "seed",
}  # fmt: skip
_OPERATORS = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul}
_SETTER = re.compile(r"(replace|update|Config|\.set_\w+)$")  # functions whose keywords may be training settings
_API_EXAMPLE = 'raft.align(model_name_or_path="MODEL", dataset_path="prompts.jsonl", reward=my_function)'

# Shell scripts
_ASSIGNMENT = re.compile(
    r"^[ \t]*(?:export\s+|declare -a\s+)?"
    r"(\w+)="  # the variable's name
    r"""(\([^()]*\)|[^\s;"']*|"[^"]*"|'[^']*')"""  # its value: an (array), a word, or a quoted text
    r"[ \t;]*(?:#.*)?$",  # only a comment may follow
    re.MULTILINE,
)
_VARIABLE = re.compile(r"\$(?:\{(\w+)(?:\[@\]|:?-([^{}]*))?\}|(\w+))")  # ${X}, ${X[@]}, ${X:-default} or $X
# A variable for the parent of the script's folder: ROOT=$(cd "$(dirname $0)"/.. && pwd)
_PARENT_DIR_VARIABLE = re.compile(r"^(\w+)=\$\(cd .*dirname .*/\.\.\W+pwd\)$", re.MULTILINE)
_COMMAND_END = re.compile(r"[|;]|[0-9&]*>|&&?$")  # a pipe, a redirection or another command
_GPU_NUMBER = re.compile(r"(?:^|(?<=[:,]))\d+")  # in 0,1 or localhost:0,1
_MORE_ARGUMENTS = re.compile(
    r"\$\{?[@*]"  # "$@" or "$*"
    r"""|(\.py|\btrain)[\s\\]+["']?"""  # or the program, directly followed by
    r"(\$|[^\s-]\S*\.(ya?ml|json)\b)"  # a variable or a settings file: train.py $ARGS, train.py job.yaml
)
_STAGE_BY_PROGRAM = {  # by a word in the program's name; the first match wins
    "sft": "sft", "dpo": "dpo", "grpo": "grpo", "ppo": "ppo", "reward": "reward", "merge": "merge",
    "raft_align": "align", "train_rm": "reward", "finetune": "sft",
}  # fmt: skip


@dataclass(frozen=True)
class Launch:
    """A training run of another tool, as far as its file shows it.

    Attributes:
        flags: the settings, under that tool's names.
        stage: the raft command that the name of the program or trainer implies, or "grpo".
        per_node: the number of processes on each node, if known.
        directory: the folder of the file.
        is_script: whether values may contain code.
        unread: the settings whose names are in the file but whose values were not read, as in ``args.packing = True``.
        is_incomplete: whether there may be settings whose names are not in the file, as with ``**settings`` or ``$@``.
        calls: the names of the functions and classes that a Python script calls.
    """

    flags: dict[str, Any]
    stage: str | None = None
    num_nodes: int = 1
    per_node: int | None = None
    directory: Path = Path()
    is_script: bool = True
    unread: set[str] = field(default_factory=set)
    is_incomplete: bool = False
    calls: set[str] = field(default_factory=set)

    @property
    def num_ranks(self) -> int | None:
        """The number of processes on all nodes, if known."""
        return self.per_node and self.per_node * self.num_nodes


def read_launch(path: Path) -> Launch:
    """Read a file of any supported kind. Raise UserError if it does not describe a training run."""
    suffix = path.suffix.lower()
    if suffix == ".py":
        launch = _read_python(path)
    elif suffix not in (".yaml", ".yml", ".json"):
        launch = _with_unread_flags(_read_shell_script(path), path)
    elif path.is_file() and _KUBERNETES_KEY.search(read_text(path)):
        launch = _with_unread_flags(_read_kubernetes_job(path), path)
    else:
        launch = Launch(load_yaml(path), is_script=False)
    return replace(launch, directory=path.parent)


def read_text(path: Path) -> str:
    """Read a script; raise UserError if that fails."""
    try:
        return decode(path.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not UTF-8 text"
        raise UserError(f"{path} cannot be read: {reason}.") from error


class _PythonScript:
    """The syntax tree of a Python script, with the values that can be known without running it."""

    def __init__(self, path: Path) -> None:
        text = read_text(path)
        try:
            self.nodes = list(ast.walk(ast.parse(text)))
        except (SyntaxError, ValueError, RecursionError) as error:
            raise UserError(f"{path} is not valid Python: {error}.") from None
        self.calls = [node for node in self.nodes if isinstance(node, ast.Call)]
        self.call_by_name = {_called_name(call): call for call in self.calls}
        assigned = [(ast.unparse(node.targets[0]), node.value) for node in self.nodes if isinstance(node, ast.Assign)]
        names = [name for name, _ in assigned]
        self.constants = {name: value for name, value in assigned if names.count(name) == 1}  # assigned only once
        self.functions = {node.name for node in self.nodes if isinstance(node, ast.FunctionDef)}
        self.path = path

    def value_of(self, node: ast.expr, depth: int = 0) -> Any:
        """Evaluate an expression. A loaded model or data set becomes its name, and a function ``FILE:NAME``."""

        code = ast.unparse(node)
        if depth >= _MAX_DEPTH:
            node = ast.Name(code)  # a bare name cannot be evaluated, so the value stays as code
        elif code in self.constants:  # LR, after LR = 1e-5
            node = self.constants[code]
        evaluate = partial(self.value_of, depth=depth + 1)

        if isinstance(node, ast.List):
            return [*map(evaluate, node.elts)]
        if isinstance(node, ast.Dict) and all(isinstance(key, ast.Constant) for key in node.keys):
            return {evaluate(key): evaluate(value) for key, value in zip(node.keys, node.values, strict=True) if key}
        if isinstance(node, ast.BinOp) and type(node.op) in _OPERATORS:  # 4 * 1024
            operands = [evaluate(node.left), evaluate(node.right)]
            if all(type(operand) is int for operand in operands):
                return _OPERATORS[type(node.op)](*operands)
        if isinstance(node, ast.Call) and _called_name(node) in ("from_pretrained", "load_dataset") and node.args:
            return self._loaded_name(node, depth + 1)
        if code in self.functions:  # my_reward, which the script defines
            return f"{self.path}:{code}"
        try:
            return ast.literal_eval(node)
        except ValueError, TypeError:
            return f"`{code}`"

    def _loaded_name(self, call: ast.Call, depth: int) -> Any:
        """Name what a call loads: ``load_dataset("gsm8k", "main", split="test")`` gives ``gsm8k:main:test``."""
        options = {keyword.arg: keyword.value for keyword in call.keywords}
        if "data_files" in options and (files := self.value_of(options["data_files"], depth)):
            return files
        name = self.value_of(call.args[0], depth)
        subset = self.value_of(call.args[1], depth) if len(call.args) > 1 else ""
        split = self.value_of(options["split"], depth) if "split" in options else ""
        return f"{name}:{subset}:{split}".rstrip(":")

    def keywords_of(self, *functions: str) -> dict[str, Any]:
        """Evaluate the keyword arguments with which the script calls these functions. ``**x`` has the key ``**``."""
        calls = [self.call_by_name[name] for name in functions if name in self.call_by_name]
        return {keyword.arg or "**": self.value_of(keyword.value) for call in calls for keyword in call.keywords}


def _read_python(path: Path) -> Launch:
    """Collect the settings of a script that uses a trainer of TRL: from its config, adapter, trainer and model."""
    script = _PythonScript(path)
    # The kind is "SFT" if the script calls SFTTrainer, whose settings are then in SFTConfig or TrainingArguments.
    kind = next((kind for kind in _STAGE_BY_TRAINER if f"{kind}Trainer" in script.call_by_name), None)
    flags = script.keywords_of(f"{kind}Config", "TrainingArguments")
    if kind is None or not (flags or _uses_defaults(script, kind)):
        raise UserError(
            f"{path}: cannot translate this Python script: expected a trainer of TRL ({', '.join(_STAGE_BY_TRAINER)}) "
            "with its settings in the script. Translate its YAML file or command, or replace the trainer by "
            f"{_API_EXAMPLE}."
        )

    # Add the settings of the adapter, the trainer and the model to those of the config.
    adapter = _renamed(script.keywords_of("LoraConfig", "get_peft_model"), _ADAPTER_ARGUMENTS)
    flags |= {name: value for name, value in adapter.items() if name not in flags}
    if flags.get("gradient_checkpointing") == "unsloth":
        flags["gradient_checkpointing"] = True
    flags |= _renamed(script.keywords_of(f"{kind}Trainer"), _TRAINER_ARGUMENTS)
    if positional := script.call_by_name[f"{kind}Trainer"].args:
        flags["model_name_or_path"] = script.value_of(positional[0])
    flags |= _model_settings(script, kind)
    has_adapter = bool(script.call_by_name.keys() & {"LoraConfig", "get_peft_model"})
    flags["use_peft"] = has_adapter or flags.get("peft_config") or False
    for name in ("args", "peft_config", "processing_class", "tokenizer"):  # objects, not settings
        flags.pop(name, None)
    flags |= _added_tokens(script)
    return Launch(
        flags,
        _STAGE_BY_TRAINER[kind],
        unread={*_possible_settings(script)} - flags.keys(),
        is_incomplete="**" in flags or any(map(_may_set_anything, script.calls)),
        calls={*script.call_by_name},
    )


def _renamed(settings: Mapping[str, Any], new_names: Mapping[str, str]) -> dict[str, Any]:
    return {new_names.get(name, name): value for name, value in settings.items()}


def _uses_defaults(script: _PythonScript, kind: str) -> bool:
    """Whether this is an SFT, reward or DPO trainer that gets no settings from outside the script."""
    trainer = script.call_by_name[f"{kind}Trainer"]
    # A trainer gets settings as Trainer(model, settings), Trainer(args=settings) or Trainer(**settings).
    has_settings = len(trainer.args) > 1 or any(keyword.arg in ("args", None) for keyword in trainer.keywords)
    return kind in ("SFT", "Reward", "DPO") and (f"{kind}Config" in script.call_by_name or not has_settings)


def _model_settings(script: _PythonScript, kind: str) -> dict[str, Any]:
    """Read the quantisation and the RoPE scaling from the ``from_pretrained`` call that loads the trained model."""
    model_class = "SequenceClassification" if kind == "Reward" else "CausalLM"
    # The loader is AutoModelForCausalLM.from_pretrained, for example, or Unsloth's FastLanguageModel.from_pretrained.
    loader = re.compile(rf"({model_class}\w*|Fast\w*Model)\.from_pretrained$")
    keywords = next((call.keywords for call in script.calls if loader.search(ast.unparse(call.func))), [])
    arguments = {keyword.arg: keyword.value for keyword in keywords}
    if quantization := arguments.get("quantization_config"):
        quantization = script.constants.get(ast.unparse(quantization), quantization)
        if isinstance(quantization, ast.Call):  # BitsAndBytesConfig(load_in_4bit=True)
            arguments |= {keyword.arg: keyword.value for keyword in quantization.keywords}
    values = {name: script.value_of(node) for name, node in arguments.items()}
    settings = {name: values[name] for name in ("load_in_4bit", "load_in_8bit", "rope_scaling") if values.get(name)}
    if "model_name" in values:  # Unsloth's name for the argument
        settings["model_name_or_path"] = values["model_name"]
    return settings


def _added_tokens(script: _PythonScript) -> dict[str, Any]:
    """Collect the tokens that a script adds to its tokenizer.

    ``add_special_tokens({"pad_token": "<pad>", "additional_special_tokens": ["<a>"]})`` gives
    ``{"pad_token": "<pad>", "add_tokens": ["<a>"]}``.
    """
    flags: dict[str, Any] = {}
    for call in sorted(script.calls, key=lambda call: call.lineno):
        if _called_name(call) not in ("add_tokens", "add_special_tokens"):
            continue
        named = [keyword.value for keyword in call.keywords if keyword.arg in ("new_tokens", "special_tokens_dict")]
        tokens = next(map(script.value_of, [*call.args, *named]), None)
        if isinstance(tokens, dict):
            by_role = dict(tokens)
            tokens = by_role.pop("additional_special_tokens", None) or by_role.pop("extra_special_tokens", None)
            flags |= by_role
        if tokens:
            added = flags.setdefault("add_tokens", [])
            added += tokens if isinstance(tokens, list | tuple) else [tokens]
    return flags


def _possible_settings(script: _PythonScript) -> Iterator[str]:
    """Yield the names that a script assigns to an attribute, or passes to a function such as ``replace``."""
    for node in script.nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr
        elif isinstance(node, ast.Call) and _SETTER.search(ast.unparse(node.func)):
            yield from (keyword.arg for keyword in node.keywords if keyword.arg)


def _may_set_anything(call: ast.Call) -> bool:
    """Whether a call is ``setattr(...)`` or ``replace(..., **settings)``."""
    name = _called_name(call)
    return name == "setattr" or (name == "replace" and any(keyword.arg is None for keyword in call.keywords))


def _called_name(call: ast.Call) -> str:
    """Return the last part of the called name: ``SFTTrainer`` for ``trl.SFTTrainer(...)``."""
    return ast.unparse(call.func).rpartition(".")[2]


def _read_kubernetes_job(path: Path) -> Launch:
    """Find the command with the most flags in a file of Kubernetes objects."""
    import yaml

    try:
        documents = [*yaml.safe_load_all(read_text(path))]
        longest = _with_most_flags([launch for document in documents for launch in _container_commands(document)])
    except (yaml.YAMLError, RecursionError) as error:
        raise UserError(f"{path}: invalid YAML: {reason_of(error)}") from None
    if not longest.flags:
        raise UserError(f"{path} has no command with flags. Translate the script or settings file that the job runs.")
    return longest


def _container_commands(document: Any) -> Iterator[Launch]:
    """Yield the commands in a Kubernetes object of any kind, with the object's numbers of nodes and GPUs."""
    # Kinds of jobs differ in their layout and their keys, so search all mappings. {name: X, value: 1} is a variable.
    mappings = list(_nested_mappings(document))
    variables = {entry["name"]: str(entry["value"]) for entry in mappings if "name" in entry and "value" in entry}
    num_nodes = sum(_numbers(mappings, "replicas")) or next(_numbers(mappings, "numNodes", "parallelism"), 1)
    per_node = next(_numbers(mappings, "slotsPerWorker", "nprocPerNode", "numProcPerNode", "nvidia.com/gpu"), 1)
    for mapping in mappings:
        parts = [mapping[key] for key in ("python", "exec", "command", "args") if isinstance(mapping.get(key), list)]
        # Kubernetes writes the shell's ${X} as $(X).
        words = [re.sub(r"\$\((\w+)\)", r"${\1}", str(word)) for part in parts for word in part]
        is_shell = len(words) > 2 and words[0].endswith("sh") and re.fullmatch(r"-\w*c", words[-2])  # bash -c CODE
        launch = _read_shell_code(words[-1] if is_shell else shlex.join(words), variables)
        yield replace(launch, num_nodes=num_nodes, per_node=launch.per_node or per_node)


def _nested_mappings(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
        value = [*value.values()]
    if isinstance(value, list):
        for inner in value:
            yield from _nested_mappings(inner)


def _numbers(mappings: list[dict[str, Any]], *keys: str) -> Iterator[int]:
    """Yield the whole numbers that the mappings have under these keys, in the order of the keys."""
    return (int(mapping[key]) for key in keys for mapping in mappings if str(mapping.get(key)).isdecimal())


def _with_most_flags(launches: Sequence[Launch]) -> Launch:
    return max(launches, key=lambda launch: len(launch.flags), default=Launch({}))


def _read_shell_script(path: Path) -> Launch:
    text = read_text(path)
    variables = dict.fromkeys(_PARENT_DIR_VARIABLE.findall(text), os.path.normpath(path.parent / ".."))
    launch = _read_shell_code(text, variables)
    if not launch.flags:
        raise UserError(f"{path} has no command with flags; expected a YAML file, or a shell script that trains.")
    return launch


def _with_unread_flags(launch: Launch, path: Path) -> Launch:
    """Record the signs that a shell command gets more flags than those that were read from it."""
    text = re.sub(r"(?m)(^|\s)#.*", "", read_text(path))  # without comments
    unread = {name.replace("-", "_") for name in re.findall(r"--([\w-]+)", text)} - launch.flags.keys()
    # In "--seed 1 $MORE", the variable may hold more flags, but it was parsed as a second value of --seed.
    later_values = (str(word) for value in launch.flags.values() if isinstance(value, list) for word in value[1:])
    has_more = _MORE_ARGUMENTS.search(text) or any(word.startswith("$") for word in later_values)
    return replace(launch, unread=unread, is_incomplete="config" in launch.flags or bool(has_more))


def _read_shell_code(text: str, environment: Mapping[str, str]) -> Launch:
    """Find the command with the most flags in shell code, and expand the variables that the code sets."""
    text = _one_command_per_line(text)
    variables = _assigned_variables(text, environment)
    return _with_most_flags([_parse_command(words, variables) for words in _split_commands(text)])


def _one_command_per_line(text: str) -> str:
    """Remove comment lines from shell code, and join the lines that end with a backslash."""
    # Remove comment lines before a flag together with their line breaks, so that they do not end the command.
    text = re.sub(r"(?m)(^[ \t]*#.*\n)+(?=[ \t]*-)", "", text)
    text = re.sub(r"(?m)^[ \t]*#.*|`#[^`\n]*`", "", text)  # other comment lines, and `# comments in backticks`
    return re.sub(r"\\[ \t]*(#.*)?\n", " ", text)


def _assigned_variables(text: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return ``environment``, plus the variables that shell code sets with ``NAME=VALUE``."""
    variables = dict(environment)
    for name, value in _ASSIGNMENT.findall(text):
        if value.startswith("("):  # the array (a "b") becomes a,b
            value = ",".join(item.strip("\"'") for item in value[1:-1].split())
        value = _expand(value.strip("\"'"), variables)
        is_script_argument = re.fullmatch(r"\$\d", value)  # as in MODEL=$1
        if value and not is_script_argument:
            variables.setdefault(name, value)  # the first assignment is the default; later ones are in branches
    return variables


def _split_commands(text: str) -> Iterator[list[str]]:
    """Yield the words of each command."""
    for line in text.splitlines():
        try:
            words = shlex.split(line, comments=True)
        except ValueError:  # a quote that another line closes
            continue
        for is_separator, part in groupby(words, lambda word: bool(_COMMAND_END.match(word))):
            if not is_separator:
                yield [*part]


def _expand(text: str, variables: Mapping[str, str]) -> str:
    """Expand shell variables, including nested ones. Variables that the script does not set stay as written."""

    def value_of(match: re.Match[str]) -> str:
        braced_name, default, name = match.groups()
        return variables.get(braced_name or name, default or match[0])

    for _ in range(_MAX_DEPTH + 1):
        text = _VARIABLE.sub(value_of, text)
    return text


def _parse_command(written: list[str], variables: Mapping[str, str]) -> Launch:
    """Parse a command of the form ``[X=1] [torchrun --flag ...] train.py --flag ...``."""
    words = []
    for word in written:
        text = _expand(word, variables)
        is_variable_with_flags = word.startswith("$") and text.startswith("--")  # $ARGS, after ARGS="--seed 1"
        words += text.split() if is_variable_with_flags else [text]

    # Find the program, such as "train.py" or "trl sft". The launcher's words precede it, and its own flags follow it.
    start = next((i for i, word in enumerate(words) if word.endswith(".py") or word == "trl"), 0)
    program = " ".join(words[start : start + 2]) if words[start] == "trl" else Path(words[start]).name
    stage = next((stage for name, stage in _STAGE_BY_PROGRAM.items() if name in program), None)

    assignments = dict(re.findall(r"(\w+)=(\S+)", " ".join(words[:start])))  # such as CUDA_VISIBLE_DEVICES=0,1
    num_nodes, per_node = _count_processes({**variables, **assignments, **flags_of(words[:start])})
    return Launch(flags_of(words[start + 1 :]), stage, num_nodes, per_node or None)


def _count_processes(launcher: dict[str, Any]) -> tuple[int, int]:
    """Return the nodes, and the processes on each (0 if unknown), from a launcher's flags and environment variables."""
    num_nodes = next(_numbers([launcher], "nnodes", "num_nodes", "num_machines"), 0) or 1
    if per_node := next(_numbers([launcher], "nproc_per_node", "num_gpus"), 0):  # torchrun or deepspeed
        return num_nodes, per_node
    on_all_nodes = next(_numbers([launcher], "num_processes"), 0)  # accelerate
    if on_all_nodes >= num_nodes:
        return num_nodes, on_all_nodes // num_nodes
    gpu_list = launcher.get("include", launcher.get("CUDA_VISIBLE_DEVICES", ""))  # deepspeed --include localhost:0,1
    return num_nodes, len(_GPU_NUMBER.findall(str(gpu_list)))


def flags_of(words: Sequence[str]) -> dict[str, Any]:
    """Parse the flags among a command's words. Several values are a list. ``--x`` alone is true, ``--no_x`` false."""
    texts: dict[str, list[str]] = {}
    name = ""
    for word in words:
        if word.startswith("--"):
            name, has_value, value = word[2:].partition("=")
            texts[name] = [value] if has_value else []
        elif name:
            texts[name].append(word)
    flags: dict[str, Any] = {}
    for name, values in texts.items():
        key = name.replace("-", "_")
        if len(values) > 1:
            flags[key] = [*map(_parse_value, values)]
        elif values:
            flags[key] = _parse_value(values[0])
        else:
            flags[key.removeprefix("no_")] = not key.startswith("no_")
    return flags


def _parse_value(text: str) -> Any:
    """Parse a decimal number or a boolean as YAML does. Return any other text unchanged."""
    import yaml

    try:
        value = yaml.safe_load(text)
    except yaml.YAMLError, ValueError:
        return text
    return value if isinstance(value, bool | int | float) and not NOT_DECIMAL.match(text) else text
