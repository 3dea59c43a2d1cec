"""Tiny random models with real vocabularies, which are taken from the test files of llama.cpp.

Llama and Phi-3 have the files that their makers publish. Gemma has Llama's pieces with its own tokens and settings.
"""

import copy
import sys
from functools import cache
from pathlib import Path
from unittest import mock

import torch
import transformers
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, processors

from raft.runs.files import write_json
from tests import families
from tests.other_programs.real_programs import SOURCE

SIZES = {"hidden_size": 64, "head_dim": 16, "max_position_embeddings": 8192, "initializer_range": 0.2}
OF_GEMMA = {"query_pre_attn_scalar": 16, "sliding_window": 512}  # llama.cpp scales by the size of a head
NOT_ASCII = slice(3 + 128, 3 + 256)  # the tokens of bytes; servers drop a response that is not UTF-8
EACH = "{% for message in messages %}"
LLAMA = (
    "{{ bos_token }}" + EACH + "{% if message.role == 'user' %}{{ '[INST] ' + message.content + ' [/INST]' }}"
    "{% elif message.role == 'system' %}{{ message.content + '\n\n' }}"
    "{% else %}{{ ' ' + message.content + eos_token }}{% endif %}{% endfor %}"
)
PHI = (
    EACH + "{{ '<|' + message.role + '|>\n' + message.content + '<|end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|assistant|>\n' }}{% endif %}"
)
GEMMA = (
    "{{ bos_token }}" + EACH + "{{ '<start_of_turn>' + ('model' if message.role == 'assistant' else message.role) + "
    "'\n' + message.content + '<end_of_turn>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<start_of_turn>model\n' }}{% endif %}"
)
WITHOUT_BOS = PHI.replace("'<|end|>\n'", "eos_token + '\n'")  # as TinyLlama's


@cache
def llama_pieces():
    """The text, score and type of each piece of Llama 2."""
    with mock.patch.object(sys, "path", [f"{SOURCE}/gguf-py", *sys.path]):
        from gguf import GGUFReader
    fields = GGUFReader(f"{SOURCE}/models/ggml-vocab-llama-spm.gguf").fields
    columns = (fields[f"tokenizer.ggml.{name}"].contents() for name in ("tokens", "scores", "token_type"))
    return [*zip(*columns, strict=True)]


def write_pieces(file, pieces, *, adds_space):
    from sentencepiece.sentencepiece_model_pb2 import ModelProto

    model = ModelProto(
        trainer_spec={"model_type": "BPE", "byte_fallback": True, "vocab_size": len(pieces)},
        normalizer_spec={"name": "identity", "add_dummy_prefix": adds_space, "remove_extra_whitespaces": False},
        pieces=[{"piece": text, "score": score, "type": kind} for text, score, kind in pieces],
    )
    file.write_bytes(model.SerializeToString())


def steps_of(pieces, *, adds_space):
    """The tokenizer.json of a SentencePiece model."""
    ids, scores = {text: i for i, (text, _, _) in enumerate(pieces)}, {text: score for text, score, _ in pieces}
    pairs = ((text[:i], text[i:]) for text, _, kind in pieces if kind == 1 for i in range(1, len(text)))
    merges = sorted((pair for pair in pairs if {*pair} <= ids.keys()), key=lambda pair: -scores["".join(pair)])
    steps = Tokenizer(models.BPE(ids, merges, unk_token="<unk>", fuse_unk=True, byte_fallback=True))
    steps.normalizer = normalizers.Sequence([*[normalizers.Prepend("▁")] * adds_space, normalizers.Replace(" ", "▁")])
    spaces = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    steps.decoder = decoders.Sequence(spaces + [decoders.Strip(" ", 1, 0)] * adds_space)
    return steps


def write_tokenizer(family, folder, template):
    """Write the files of a tokenizer, and return what config.json says about it."""
    is_gemma, is_phi = family.startswith("Gemma"), family == "Phi-3"
    pieces, bos, eos, added = llama_pieces(), "<s>", "</s>", []
    if is_gemma:
        bos, eos, added = "<bos>", "<eos>", ["<start_of_turn>", "<end_of_turn>"]
        own = [(bos, 0, 3), (eos, 0, 3), *pieces[3:], *((text, 0, 4) for text in added)]
        pieces = [pieces[0], *own]
    elif is_phi:
        eos, added = "<|endoftext|>", ["<|endoftext|>", "<|assistant|>", "<|system|>", "<|end|>", "<|user|>"]
    write_pieces(folder / "tokenizer.model", pieces, adds_space=not is_gemma)

    steps = steps_of(pieces, adds_space=not is_gemma)
    for text in [*(text for text, _, _ in pieces[:3]), *added]:
        strips = is_phi and text not in ("<unk>", "<s>", "<|endoftext|>")
        steps.add_special_tokens([AddedToken(text, rstrip=strips, normalized=False, special=True)])
    if not is_phi:
        steps.post_processor = processors.TemplateProcessing(f"{bos} $A", special_tokens=[(bos, 1)])
    steps.save(str(folder / "tokenizer.json"))

    fields = ("content", "lstrip", "normalized", "rstrip", "single_word", "special")
    tokens = steps.get_added_tokens_decoder()
    settings = {
        "tokenizer_class": "GemmaTokenizer" if is_gemma else "LlamaTokenizer",
        "added_tokens_decoder": {str(i): {name: getattr(one, name) for name in fields} for i, one in tokens.items()},
        "chat_template": template or (GEMMA if is_gemma else PHI if is_phi else LLAMA),
    }
    settings |= {"bos_token": bos, "eos_token": eos, "unk_token": "<unk>", "pad_token": "<unk>"}
    if is_gemma:
        settings |= {"mask_token": None}
    write_json(folder / "tokenizer_config.json", settings | {"add_bos_token": not is_phi, "add_eos_token": False})
    if is_phi:
        write_json(folder / "added_tokens.json", {text: steps.token_to_id(text) for text in added})
    ids = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": steps.token_to_id(eos)}
    return ids | {"vocab_size": steps.get_vocab_size()}


def build(family, folder="base", template=None, **changes):
    """Save a random model of a family in ``tests.families``, with changes to the settings of its text part."""
    Path(folder).mkdir()
    name, sizes = copy.deepcopy(families.FAMILIES[family])
    text = sizes.get("text_config", sizes)
    text |= SIZES | write_tokenizer(family, Path(folder), template) | changes
    if family.startswith("Gemma"):
        text |= OF_GEMMA | {"num_hidden_layers": 6}  # llama.cpp needs a layer without a window, in Gemma 3 the sixth
    torch.manual_seed(0)
    config = getattr(transformers, name)(**sizes, **({"initializer_range": 0.2} if text is not sizes else {}))
    model = families.auto_class(sizes).from_config(config)
    output = model.get_output_embeddings().weight.data
    output[NOT_ASCII] = 0
    if family.startswith("Gemma"):
        output /= 4  # it is also the input layer, and would only repeat the last token
    model.save_pretrained(folder)
