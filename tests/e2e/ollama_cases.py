"""Seeded Modelfiles and requests for Ollama's API, and a GGUF model whose answers show the settings in effect."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from tokenizers.pre_tokenizers import ByteLevel

HIDDEN = ("<|sep|>", "<|my_end|>")
"""Special tokens of the answers. The file does not name them as ends."""
_SPECIAL = ("<|eos|>", "<|begin|>", "<|end|>", "<|turn|>", "<|fim|>", *HIDDEN)
_SCRIPT = {
    "": ("Ġone", "Ġtwo", 0.23),
    "Ġone": ("Ġtwo", "Ġthree", 2.57),
    "Ġtwo": (".Ċ", "Ġfour", 0.67),
    ".Ċ": ("<|sep|>", "Ġone", 1.37),
    "<|sep|>": ("Ġthree", "Ġtwo", 3.61),
    "Ġthree": ("<|my_end|>", ".Ċ", 0.31),
    "<|my_end|>": ("Ġfour", "Ġthree", 2.29),
    "Ġfour": ("Ġone", "<|eos|>", 1.93),
}
"""After each token, or after any other one: the likeliest token, the second, and the gap between their logits.
No prompt has one of them, because only Ollama's presence and frequency penalties count the prompt."""
_JINJA = "{{ enable_thinking }}{{ tools }}{% for each in messages %}{{ each.content }}{% endfor %}"
_WIDTH = 64


def write_scripted_model(path: Path) -> Path:
    """Its layers add nothing, so a token's logits depend only on the token before it, and on the penalties."""
    words = [token for token in _SCRIPT if token and token not in _SPECIAL]
    tokens = [*_SPECIAL, *sorted(ByteLevel.alphabet()), *words, "ab"]
    embedding, head = np.zeros((2, len(tokens), _WIDTH), np.float32)
    embedding[:, 0] = 1
    for column, (token, (best, second, gap)) in enumerate(_SCRIPT.items()):
        if token:
            embedding[tokens.index(token)] = np.eye(_WIDTH)[column]
        head[[tokens.index(best), tokens.index(second)], column] = np.array([10, 10 - gap]) / _WIDTH**0.5
    writer = gguf.GGUFWriter(path, "llama")
    sizes = {"block_count": 2, "context_length": 4096, "embedding_length": _WIDTH, "feed_forward_length": _WIDTH}
    for key, size in (sizes | {"attention.head_count": 1, "attention.head_count_kv": 1}).items():
        writer.add_uint32(f"llama.{key}", size)
    writer.add_layer_norm_rms_eps(1e-9)
    writer.add_file_type(0)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([3 if token in _SPECIAL else 1 for token in tokens])
    writer.add_token_merges(["a b"])
    writer.add_eos_token_id(0)
    writer.add_bos_token_id(1)
    writer.add_add_bos_token(True)
    writer.add_chat_template(_JINJA)
    ones, zeros = np.ones(_WIDTH, np.float32), np.zeros((_WIDTH, _WIDTH), np.float32)
    tensors = {"token_embd": embedding, "output_norm": ones, "output": head}
    for layer in range(2):
        products = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
        tensors |= {f"blk.{layer}.{name}": zeros for name in products}
        tensors |= {f"blk.{layer}.{name}": ones for name in ("attn_norm", "ffn_norm")}
    for name, tensor in tensors.items():
        writer.add_tensor(f"{name}.weight", tensor)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


_TEXTS = ("Hi", "Why?", "two\nlines", " spaces ", "a <b> & é", "ab #1", "{{ .Prompt }}", "It's 5\\n")
_STOPS = (*HIDDEN, "<|sep|> three", " three<|my_end|>", "\n<|", "<|my", "\n", " two", "hre", "never", ".\n<|sep|>")
_GREEDY = (("temperature", 0), ("temperature", -1), ("top_k", 1), ("top_k", 1.5), ("top_p", 0), ("top_p", -1), ("min_p", 2))  # fmt: skip
_RANDOM = {"temperature": (0.9, 1.5), "top_k": (0, 40, -7), "top_p": (0.95, 1, 90), "min_p": (0, 0.05, -1)}
_OPTIONS: dict[str, tuple[Any, ...]] = {
    "num_predict": (1, 4, 12, 20, 24),
    "repeat_penalty": (1, 1, 1.1, 1.5, 0.8, 12),
    "presence_penalty": (0, 0.5, 3),
    "frequency_penalty": (0, 0.41, 2, 3),
    "repeat_last_n": (0, 3, 9, 64, -5),
    "seed": (-1, 0, 7, -5),
    "typical_p": (1, 2),
    "num_keep": (4, 24),
}
_KEEP_ALIVE = (".5m", "1.m", "1h30m", "+300s", 600, 45.5, -1, "-1m", "90000000μs", "0.5h")
_TOOL = {
    "type": "function",
    "function": {
        "name": "save",
        "description": "Saves <it>.",
        "parameters": {"type": "object", "required": ["note"], "properties": {"note": {"type": "string"}}},
    },
}
_CALL = {"function": {"name": "save", "arguments": {"note": "a<b"}}}

_SYSTEM = ("", "{{ .System }} ", "{{ if .System }}<|turn|>S {{ .System }}\n{{ end }}", '{{ or .System "none" }}\n')
_SWITCHES = ("", "", "{{ if .IsThinkSet }}{{ if .Think }}/think {{ .ThinkLevel }}{{ else }}/no{{ end }}{{ end }}")
_EXCHANGES = (
    "{{ .Prompt }}",
    "Q: {{ .Prompt }}\nA: {{ .Response }}<|end|>",
    "{{ if .Prompt }}<|turn|>U {{ .Prompt }}{{ end }}<|turn|>A {{ .Response }}\n",
    "[{{- .Prompt -}}] {{ if .Response }}({{ .Response }}){{ end }}.",
)
_TOOLS = (
    "",
    "{{ if .Tools }}T {{ .Tools }}\n{{ end }}",
    "{{ range .Tools }}{{ .Function.Name }}({{ json .Function.Parameters }}): {{ .Function.Description }}\n{{ end }}",
)
_CALLS = '{{ range .ToolCalls }}<tool_call>{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}</tool_call>{{ end }}'
_THINKING = "{{ if and $.Think .Thinking }}<think>{{ .Thinking }}</think>{{ end }}"
_TURNS = (
    "{{ range .Messages }}<|turn|>{{ .Role }}\nBODY<|end|>\n{{ end }}<|turn|>assistant\n",
    (
        "{{ range $i, $_ := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 }}"
        '{{ if ne .Role "system" }}<|turn|>{{ .Role }} BODY{{ if not $last }}<|end|>{{ end }}{{ end }}'
        '{{ if and $last (ne .Role "assistant") }}<|turn|>assistant {{ end }}{{ end }}'
    ),
    '{{ range .Messages }}{{ if eq .Role "user" "tool" }}U: BODY\n{{ else if eq .Role "assistant" }}A: BODY{{ end }}{{ end }}',
    "{{ range $i, $_ := .Messages }}{{ if eq (len (slice $.Messages $i)) 1 }}only BODY{{ end }}{{ end }}",
)


class Cases:
    """Each Modelfile and each request is valid in Ollama, unless it needs what the template lacks."""

    def __init__(self, seed: int) -> None:
        self._dice = random.Random(seed)

    def chance(self, share: float) -> bool:
        return self._dice.random() < share

    def template(self) -> str:
        pick = self._dice.choice
        if self.chance(0.1):
            return "{{ .Prompt }}"
        if self.chance(0.35):
            chat = pick(_SYSTEM) + pick(_EXCHANGES)
        else:
            body = (
                pick(("", _THINKING)) + "{{ .Content }}" + _CALLS + pick(("", "{{ with .ToolName }}@{{ . }}{{ end }}"))
            )
            chat = pick(_SYSTEM) + pick(_TOOLS) + pick(_SWITCHES) + pick(_TURNS).replace("BODY", body)
        date = "{{ currentDate | len }}" if ".Messages" in chat else ""
        chat = pick(("", "", date, "{{/* note */}}", "\n")) + chat
        infill = "{{ if .Suffix }}<|fim|>{{ .Suffix }}<|fim|>{{ .Prompt }}{{ else }}CHAT{{ end }}"
        return infill.replace("CHAT", chat) if self.chance(0.3) else chat

    def modelfile(self, *, inherits: bool) -> list[str]:
        """The lines after FROM. Without a model to inherit from, they set the template, a limit and the penalty."""
        pick, lines = self._dice.choice, list[str]()
        if not inherits or self.chance(0.4):
            lines.append(f'TEMPLATE """{self.template()}"""')
        if self.chance(0.5):
            lines.append(pick(('SYSTEM """{}"""', 'system "{}"')).format(pick(_TEXTS)))
        for role in pick(((), (), ("user", "assistant"), ("assistant",), ("system", "user", "assistant"))):
            lines.append(f'MESSAGE {role} """{pick(_TEXTS)}"""')
        options = self._options(() if inherits else ("num_predict", "repeat_penalty"))
        options |= dict([pick(_GREEDY[:3])] if self.chance(0.5) else [])
        for name, value in options.items():
            lines += (
                (f'PARAMETER {name} "{each}"' for each in value) if name == "stop" else [f"PARAMETER {name} {value}"]
            )
        return lines + ["# a comment", "LICENSE Free", "REQUIRES 0.1.0"][: self._dice.randrange(4)]

    def _options(self, needed: tuple[str, ...] = ()) -> dict[str, Any]:
        dice = self._dice
        # Of two stops that end in one token, Ollama takes the first in the list.
        stops = [*dice.choice(((), ("never",), (" four",))), dice.choice(_STOPS)]
        options = {name: dice.choice(values) for name, values in _OPTIONS.items() if name in needed or self.chance(0.2)}
        return options | ({"stop": stops} if self.chance(0.4) else {})

    def request(self, parameters: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """A route and a body for a model with these parameters. Together they leave only the likeliest token."""
        pick, options = self._dice.choice, self._options()
        options |= {name: pick(values) for name, values in _RANDOM.items() if self.chance(0.2)}
        if self.chance(0.1):
            options |= pick(({"stop": []}, {"num_predict": 5.9}, {"num_predict": 7.0}, {"top_k": None}))
        effective = parameters | {name: value for name, value in options.items() if value is not None}
        if not any(effective.get(name) == value for name, value in _GREEDY):
            options |= [pick(_GREEDY)]
        if self.chance(0.1):
            stop = {"stop": options["stop"]} if options.get("stop") else {}
            return "/v1/chat/completions", {"messages": self._chat(has_extras=False), "temperature": 0, **stop}
        body: dict[str, Any] = {"options": options, "stream": False}
        body |= {"keep_alive": pick(_KEEP_ALIVE)} if self.chance(0.2) else {}
        body |= {"think": pick((False, False, True, "low", "high"))} if self.chance(0.2) else {}
        if self.chance(0.6):
            return "/api/chat", body | {"messages": self._chat()} | ({"tools": [_TOOL]} if self.chance(0.2) else {})
        extras = (
            *({}, {}, {"system": pick(_TEXTS)}, {"suffix": pick(_TEXTS)}, {"template": self.template()}),
            *({"raw": True}, {"raw": True, "prompt": "<|turn|>a"}, {"raw": True, "suffix": "b"}),
        )
        return "/api/generate", body | {"prompt": pick(_TEXTS)} | pick(extras)

    def _chat(self, *, has_extras: bool = True) -> list[dict[str, Any]]:
        pick, messages = self._dice.choice, list[dict[str, Any]]()
        roles = ("user", "user", "assistant", "system", *(("call", "control", "User") if has_extras else ()))
        for role in [*pick(([], ["system"])), "user", *(pick(roles) for _ in range(self._dice.randrange(4)))]:
            if role == "call":
                messages += [{"role": "user", "content": "Do"}] * (messages[-1]["role"] == "assistant")
                messages.append({"role": "assistant", "content": pick(("", "Wait.")), "tool_calls": [_CALL]})
                messages += [{"role": "tool", "content": "Saved.", "tool_name": "save"}]
            else:
                thought = {"thinking": "Hm."} if role == "assistant" and has_extras and self.chance(0.3) else {}
                messages.append({"role": role, "content": pick(_TEXTS) if self.chance(0.95) else "", **thought})
        return messages
