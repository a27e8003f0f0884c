"""Generated Modelfiles and requests give the real Ollama's settings, prompts and answers.

The differences that remain are listed in docs/reference/http-api.md. `_differs_by_design` names those that can occur here.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.parameters.model_defaults import checked_parameters
from meshinfer.models.modelfile import parse_modelfile
from meshinfer.models.sampling import NOT_WITH_TOOLS
from tests.e2e.command import meshinfer
from tests.e2e.mesh import HTTP, PLACE_SECONDS, LocalMesh, local_mesh
from tests.e2e.ollama_cases import HIDDEN, Cases, write_scripted_model
from tests.real_ollama import RealOllama, ollama

__all__ = ["ollama"]

WAYS = ("file", "name", "followed", "name", "exported", "name")
"""What FROM names, in turn. `followed`: only Ollama creates the model. `exported`: a Modelfile of each side, with lines deleted."""
_DELETED = re.compile(r'^(SYSTEM|MESSAGE \w+|PARAMETER stop) ("""[\s\S]*?"""|"[^"]*"|.*)\n', re.MULTILINE)


@pytest.fixture(scope="module")
def mesh(ollama: RealOllama, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalMesh]:
    directory = tmp_path_factory.mktemp("mesh")
    with (
        local_mesh(directory, directory, (), "--set", "standby=false") as started,
        pytest.MonkeyPatch.context() as patch,
    ):
        (directory / "alpha" / "models").mkdir(parents=True)
        patch.setenv("OLLAMA_MODELS", str(ollama.store))
        started.start("alpha")
        yield started


@dataclass
class Side:
    """A server, and its name for the latest model."""

    url: str
    model: str = ""

    def post(self, route: str, body: dict[str, Any]) -> Any:
        return HTTP.post(self.url + route, json={"model": self.model, **body}, timeout=PLACE_SECONDS).json()

    def settings(self) -> dict[str, Any]:
        shown = self.post("/api/show", {})
        stored = checked_parameters(parse_modelfile(shown["modelfile"]).settings.options)
        texts = {name: shown.get(name) for name in ("system", "messages", "template")}
        return texts | {name: round(each, 5) if isinstance(each, float) else each for name, each in stored.items()}

    def outcome(self, route: str, body: dict[str, Any]) -> dict[str, Any]:
        reply = self.post(route, body)
        if "error" in reply:
            return reply
        if "choices" in reply:
            (choice,), usage = reply["choices"], reply["usage"]
            text, end = choice["message"]["content"], choice["finish_reason"]
            found = {"prompt": "", "prompt tokens": usage["prompt_tokens"], "tokens": usage["completion_tokens"]}
        else:
            text, end = reply["message"]["content"] if "message" in reply else reply["response"], reply["done_reason"]
            prompt = self.post(route, body | {"_debug_render_only": True})["_debug_info"]["rendered_template"]
            found = {"prompt": prompt.removeprefix("<|begin|>"), "prompt tokens": reply["prompt_eval_count"]}
            found["tokens"] = reply.get("eval_count", 0)
        return found | {"text": re.sub("|".join(map(re.escape, HIDDEN)), "", text or ""), "end": end}


def _differs_by_design(settings: dict[str, Any], body: dict[str, Any], *, is_from_store: bool) -> tuple[str, ...]:
    """The parts of an outcome that may differ."""
    messages, template = body.get("messages", [{}]), settings["template"]
    has_calls = any("tool_calls" in each for each in messages)
    if has_calls and "tools" not in body:  # it may keep its earlier tools, with a grammar that forbids calls
        return "prompt", "prompt tokens", "tokens", "text", "end"
    precedes_examples = settings["messages"] and messages[0].get("role") == "system"
    thinks_otherwise = "template" in body and (".Thinking" in body["template"]) != (".Thinking" in template)
    has_other_prompt = precedes_examples or thinks_otherwise or (has_calls and ".ToolCalls" not in template)
    may_precede_call = "tools" in body and "\n" in (settings | body["options"]).get("stop", ())
    stored_penalties = [settings.get(name) for name in NOT_WITH_TOOLS if name not in body.get("options", body)]
    drops_penalty = is_from_store and "tools" in body and any(stored_penalties)
    return (
        *(("prompt", "prompt tokens") if has_other_prompt else ()),
        *(("tokens",) if may_precede_call else ()),
        *(("tokens", "text", "end") if drops_penalty else ()),
    )


def _create(way: str, lines: list[str], sides: tuple[Side, Side], name: str, ollama: RealOllama, home: Path) -> None:
    theirs, ours = sides
    files = [home.parent / f"{side}.Modelfile" for side in ("theirs", "ours")]
    for side, file in zip(sides, files, strict=True):
        text = "\n".join([f"FROM {side.model if way == 'name' else home.parent / 'scripted.gguf'}", *lines, ""])
        if way == "exported":
            text = _DELETED.sub("", side.post("/api/show", {})["modelfile"])
        file.write_text(text, encoding="utf-8")
    done = ollama.run("create", name, "-f", files[0])
    assert done.returncode == 0, done.stderr
    theirs.model, ours.model = name, name if way == "followed" else f"our-{name}"
    if way == "name":
        reply = ours.post("/api/create", {"modelfile": files[1].read_text(encoding="utf-8"), "stream": False})
        assert reply.get("status") == "success", reply
    elif way != "followed":
        done = meshinfer("create", ours.model, "-f", str(files[1]), home=home)
        assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "models", "requests"), [(1, len(WAYS), 15), (2, 60, 25)])
@pytest.mark.timeout(1800)
def test_modelfiles_and_requests_mean_what_they_mean_in_ollama(
    ollama: RealOllama, mesh: LocalMesh, seed: int, models: int, requests: int
) -> None:
    cases, home = Cases(seed), mesh.agents["alpha"].home
    if not (file := home.parent / "scripted.gguf").exists():
        write_scripted_model(file)
    sides = theirs, ours = Side(f"http://{ollama.address}"), Side(mesh.url("alpha"))
    differences, compared, ends = list[Any](), 0, set[str]()
    for index in range(models):
        way = WAYS[index % len(WAYS)]
        is_from_store = "followed" in (way, WAYS[(index - 1) % len(WAYS)])  # the next model inherits from that one
        _create(way, cases.modelfile(inherits=way == "name"), sides, f"case-{seed}-{index}", ollama, home)
        settings, own = theirs.settings(), ours.settings()
        differences += [(way, name, settings.get(name), own.get(name)) for name in settings | own if settings.get(name) != own.get(name)]  # fmt: skip
        for route, body in (cases.request(settings) for _ in range(requests)):
            expected = theirs.outcome(route, body)
            if "error" in expected:
                assert "does not support" in str(expected), (body, expected)
                continue
            found, free = ours.outcome(route, body), _differs_by_design(settings, body, is_from_store=is_from_store)
            compared += 1
            ends.add(expected["end"])
            if wrong := {part: (it, found.get(part, found)) for part, it in expected.items() if part not in free and it != found.get(part)}:  # fmt: skip
                differences.append((wrong, route, body, settings))
    assert not differences, "\n".join(json.dumps(each, ensure_ascii=False) for each in differences)
    assert compared > 0.7 * models * requests
    assert ends == {"stop", "length"}
