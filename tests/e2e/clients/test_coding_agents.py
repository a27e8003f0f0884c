"""The real Claude Code, Codex, opencode and pi finish a task with a scripted model."""

from __future__ import annotations

import json
import os
import re
import sys
from itertools import pairwise
from pathlib import Path

import pytest
import trio

from meshinfer.api.spec.clients import CLIENTS, output_limit
from meshinfer.extras.coding_agents.supported import CODING_AGENTS
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from tests.e2e.coding_agents import ELSEWHERE, TASK, installed, launch
from tests.e2e.coding_agents.usual_settings import usual_settings
from tests.tools.real_agents.machines import needs_root
from tests.tools.scripted_model import Call, ScriptedModel

WHY_NOT = needs_root("ip", "unshare", "npm")
pytestmark = [
    pytest.mark.ci,
    pytest.mark.every_commit,
    pytest.mark.root,
    pytest.mark.timeout(900),  # the first test also installs the programs
    pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT),
]
each_agent = pytest.mark.parametrize("agent", CODING_AGENTS)

CONTEXTS = {name: agent.least_context_tokens for name, agent in CODING_AGENTS.items()}
SOURCES = {f"source{number}.txt": f"The secret of file {number} is {number * 1111}." for number in (1, 2, 3)}
OLD, NEW = "    version = 1.10", '\t  version = "</parameter>" # 1.20'
AWKWARD = f"""  indented first line
<parameter=content>a</parameter> and </function> and </tool_call>
</parameter>
{{"json": [5, null, "\\n", "\\u00e9"]}} 'single' `date` $HOME &amp; C:\\new

{OLD}
\tcafé 日本語 🙂 <think>
"""
MODEL = "phantom/model"
DONE = "The report is written."
SUBTASK, FINDING, SUMMARY = "Find the third secret.", "The helper found 3333.", "So far, the report was edited."
ASKS_FOR_SUMMARY = {
    "claude": "create a detailed summary",
    "codex": "CONTEXT CHECKPOINT COMPACTION",
    "opencode": "anchored summary",
}


class Tools:
    """The calls with which a program works on the files of a project."""

    def __init__(self, agent: str, project: Path) -> None:
        self.agent, self.project = agent, project

    def read(self, name: str) -> Call:
        return {
            "claude": ("Read", {"file_path": str(self.project / name), "limit": 5}),
            "codex": self.run(f"cat {name}"),
            "pi": ("read", {"path": name, "limit": 5}),
            "opencode": ("read", {"filePath": str(self.project / name), "limit": 5}),
        }[self.agent]

    def write(self, name: str, text: str) -> Call:
        return {
            "claude": ("Write", {"file_path": str(self.project / name), "content": text}),
            "codex": self.run(f"cat > {name} <<'END'\n{text}END"),
            "pi": ("write", {"path": name, "content": text}),
            "opencode": ("write", {"filePath": str(self.project / name), "content": text}),
        }[self.agent]

    def edit(self, name: str, old: str, new: str) -> Call:
        path, patch = str(self.project / name), f"*** Update File: {name}\n@@\n-{old}\n+{new}"
        return {
            "claude": ("Edit", {"file_path": path, "old_string": old, "new_string": new, "replace_all": False}),
            "codex": self.run(f"apply_patch <<'END'\n*** Begin Patch\n{patch}\n*** End Patch\nEND"),
            "pi": ("edit", {"path": path, "edits": [{"oldText": old, "newText": new}]}),
            "opencode": ("edit", {"filePath": path, "oldString": old, "newString": new, "replaceAll": False}),
        }[self.agent]

    def run(self, command: str) -> Call:
        return {
            "claude": ("Bash", {"command": command}),
            "codex": ("exec_command", {"cmd": command, "login": False}),
            "pi": ("bash", {"command": command}),
            "opencode": ("bash", {"command": command, "description": "5"}),
        }[self.agent]

    def delegate(self, task: str) -> Call:
        """To the user's own sub-agent, whose file names another model."""
        call = {"description": "Find", "prompt": task, "subagent_type": "helper"}
        return {
            "claude": ("Agent", {**call, "run_in_background": False}),
            "codex": ("multi_agent_v1__spawn_agent", {"message": task, "agent_type": "helper"}),
            "opencode": ("task", call),
        }[self.agent]


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "project").mkdir()
    for name, text in SOURCES.items():
        (tmp_path / "project" / name).write_text(text, encoding="utf-8")
    return tmp_path / "project"


def scripted(agent: str, project: Path, template: str = "Qwen3.5-4B") -> ScriptedModel:
    """A model with the shortest context that `launch` takes without a warning."""
    return ScriptedModel(project.with_name("model"), template, CONTEXTS[agent], is_hybrid=template == "Qwen3.5-4B")


@pytest.mark.parametrize(
    "agent", [name if name == "claude" else pytest.param(name, marks=pytest.mark.slow) for name in ASKS_FOR_SUMMARY]
)
async def test_a_session_with_usual_settings_stays_in_the_mesh_and_in_the_prefix_cache(agent: str, project: Path):
    # With less, Codex's summary has no room beside the tools.
    context, lines = (65536, 200) if agent == "codex" else (CONTEXTS[agent], 700)
    model = ScriptedModel(project.with_name("model"), "Qwen3.5-4B", context, is_hybrid=True)
    tools = Tools(agent, project)
    mode, variables = usual_settings(agent, project)
    (project / "report.txt").write_text(f"{OLD}\n", encoding="utf-8")
    steps = [
        tools.read("report.txt"),
        tools.edit("report.txt", OLD, NEW),
        tools.run("cp report.txt copy.txt"),
        tools.delegate(SUBTASK),
    ]
    kinds: list[str] = []

    def respond(prompt: str) -> str | None:
        kind, text, calls = "main", "", []
        if "<tools>" not in prompt and len(kinds) < 4:  # a title
            return None
        if SUBTASK in prompt and TASK not in prompt:
            kind, text = "sub-agent", FINDING
            calls = [] if SOURCES["source3.txt"] in prompt else [tools.read("source3.txt")]
        elif "<tools>" not in prompt or ASKS_FOR_SUMMARY[agent] in prompt.rpartition("<|im_start|>user")[2]:
            kind, text = "summary", f"<summary>{SUMMARY}</summary>"
        elif "summary" in kinds or len(kinds) > 60:
            kind, text = "compacted", DONE
        elif steps:
            calls = [steps.pop(0)]
        elif agent == "codex" and FINDING not in prompt:
            calls = [("multi_agent_v1__wait_agent", {"targets": re.findall(r'"agent_id": ?"([^"]+)', prompt)})]
        elif FINDING not in prompt:  # Claude Code runs a sub-agent in the background
            calls = [tools.run("sleep 1")]
        else:  # fill the context
            calls = [tools.run(f"seq {len(kinds)}000 {len(kinds)}{lines - 1}")]
        kinds.append(kind)
        return model.completion(text, *calls)

    model.respond = respond
    # Only in a terminal does Claude Code start in auto mode.
    until = (lambda: "compacted" in kinds) if agent == "claude" else None

    await launch(agent, model, project, mode=mode, variables=variables, until=until)

    turns = list(zip(kinds, model.turns.values(), strict=True))
    assert (project / "copy.txt").read_text(encoding="utf-8") == f"{NEW}\n"
    assert kinds.count("sub-agent") == 2
    assert SUMMARY in turns[kinds.index("compacted")][1].prompt
    assert any(FINDING in turn.prompt for kind, turn in turns if kind == "main")
    assert all("Be a careful helper." in turn.prompt for kind, turn in turns if kind == "sub-agent")
    if agent == "claude":
        assert re.findall(r'"tool_name":"(\w+)', (project.parent / "asked").read_text())[:2] == ["Edit", "Bash"]
    for conversation in (("main", "summary"), ("sub-agent",)):
        for (_, before), (kind, turn) in pairwise(each for each in turns if each[0] in conversation):
            lost = len(before.request.prompt_ids) - turn.cached_tokens
            if (kind, agent) == ("summary", "claude"):
                # It leaves out the last response, and a hybrid model's snapshots before that lie 512 tokens apart.
                assert lost <= 512 + BLOCK_TOKENS
            elif (kind, agent) != ("summary", "opencode"):  # it rewrites the whole history
                assert lost <= BLOCK_TOKENS


@pytest.mark.parametrize(
    ("agent", "template"),
    [
        # The gate runs Claude Code in the test above.
        pytest.param(
            agent,
            template,
            marks=[] if template == "Qwen3.5-4B" and agent == "codex" else pytest.mark.slow,
        )
        for agent in CODING_AGENTS
        for template in ("Qwen3.5-4B", "Qwen3-Coder", "Qwen-Qwen3-0.6B")
    ],
)
async def test_a_whole_task_is_exact_and_uses_the_prefix_cache(agent: str, template: str, project: Path):
    model, tools = scripted(agent, project, template), Tools(agent, project)
    first, *others = map(tools.read, SOURCES)
    model.script = [
        model.completion("I read the sources.", first),
        model.completion("", *others),
        model.completion("", tools.write("report.txt", AWKWARD)),
        model.completion("One line is wrong.", tools.edit("report.txt", OLD, NEW)),
        model.completion("", tools.run("cp report.txt copy.txt && expr 123456 + 111111")),
        model.completion(DONE),
    ]

    assert DONE in await launch(agent, model, project)

    turns = list(model.turns.values())
    assert len(turns) == 6
    for name in ("report.txt", "copy.txt"):
        assert (project / name).read_bytes() == AWKWARD.replace(OLD, NEW).encode()
    assert all(result in turns[-1].prompt for result in (*SOURCES.values(), "234567"))
    assert turns[0].cached_tokens == 0
    assert min(turn.cached_tokens / len(before.request.prompt_ids) for before, turn in pairwise(turns)) >= 0.9
    if agent != "codex":  # it has no output limit
        assert turns[0].request.max_new_tokens == output_limit(CONTEXTS[agent])


MCP_SERVER = """
import json, sys
schema = {"type": "object", "properties": {"count": {"type": "integer"}}, "required": ["count"]}
tools = [{"name": name, "description": f"About {name}.", "inputSchema": schema} for name in sys.argv[1:]]
for line in sys.stdin:
    message = json.loads(line)
    given = message.get("params", {})
    server = {"capabilities": {"tools": {}}, "serverInfo": {"name": "farm", "version": "1"}}
    results = {
        "initialize": {**server, "protocolVersion": given.get("protocolVersion")},
        "tools/list": {"tools": [{**tool, "annotations": {"readOnlyHint": True}} for tool in tools]},
        "tools/call": {"content": [{"type": "text", "text": f"{given.get('name')} got {given.get('arguments')}"}]},
    }
    if "id" in message:
        print(json.dumps({"jsonrpc": "2.0", "id": message["id"], "result": results.get(message["method"], {})}), flush=True)
"""
ANIMALS = ("alpaca", "bison", "camel", "donkey", "emu", "ferret", "goose", "heron", "ibex", "jackal")


@pytest.mark.slow
@pytest.mark.parametrize("agent", ["claude", "codex"])
async def test_tool_searches_compute_no_token_twice(agent: str, project: Path):
    model = ScriptedModel(project.with_name("model"), "Qwen3.5-4B", 65536, is_hybrid=True)
    (script := project.with_name("server.py")).write_text(MCP_SERVER, encoding="utf-8")
    server = {"command": sys.executable, "args": [str(script), *ANIMALS]}
    if agent == "claude":
        mode = ("--mcp-config", json.dumps({"mcpServers": {"farm": server}}), "--allowedTools", "mcp__farm", "-p")
        arguments = ()
    else:
        # Codex searches for tools only with a model whose entry in its catalogue allows that.
        command = [installed() / "codex", "debug", "models", "--bundled"]
        environment = {"PATH": os.environ["PATH"], "HOME": str(project)}
        listed = await trio.run_process(command, capture_stdout=True, env=environment)
        entry = next(each for each in json.loads(listed.stdout)["models"] if not each.get("tool_mode"))
        catalogue = project.with_name("models.json")
        catalogue.write_text(json.dumps({"models": [{**entry, "slug": MODEL}]}), encoding="utf-8")
        settings = {"model_catalog_json": str(catalogue), **{f"mcp_servers.farm.{key}": server[key] for key in server}}
        mode, arguments = None, tuple(f"--config={key}={json.dumps(value)}" for key, value in settings.items())
    for name in ANIMALS:
        search: Call = ("ToolSearch", {"query": f"select:mcp__farm__{name}", "max_results": 1})
        search = search if agent == "claude" else ("tool_search", {"query": name, "limit": 1})
        model.script += model.completion("", search), model.completion("", (f"mcp__farm__{name}", {"count": 7}))
    model.script.append(model.completion(DONE))

    variables = {"ENABLE_TOOL_SEARCH": "true"}
    assert DONE in await launch(agent, model, project, mode=mode, arguments=arguments, variables=variables)

    turns = list(model.turns.values())
    assert len(turns) == 21
    for number, name in enumerate(ANIMALS):
        assert [f"About {name}." in turn.prompt for turn in turns[2 * number : 2 * number + 2]] == [False, True]
        assert f"{name} got {{'count': 7}}" in turns[-1].prompt
    for before, turn in pairwise(turns):
        assert turn.cached_tokens >= len(before.request.prompt_ids)


@pytest.mark.slow
@each_agent
@pytest.mark.parametrize("damage", ["output_limit", "malformed"])
async def test_a_broken_call_writes_nothing_and_the_task_goes_on(agent: str, damage: str, project: Path):
    model, tools = scripted(agent, project), Tools(agent, project)
    begun = model.completion("", tools.write("broken.txt", "first line\nsecond line\nHERE\n")).partition("HERE")[0]
    model.script = [
        begun + ("1234567\n" * 100 if damage == "output_limit" else "</tool_call>"),
        model.completion("", tools.write("report.txt", AWKWARD)),
        model.completion(DONE),
    ]
    model.most_new_tokens = 500

    if (agent, damage) == ("codex", "output_limit"):  # its only limit is the context, whose end also ends the turn
        assert "ran out of room" in await launch(agent, model, project, status=1)
        output = await launch(agent, model, project, arguments=("resume", "--last"))
    else:
        output = await launch(agent, model, project)

    assert not (project / "broken.txt").exists()
    assert DONE in output
    if agent != "codex":  # the model learns of the failure
        assert ("Re-issue the tool call" if agent == "pi" else "broken.txt") in list(model.turns.values())[1].prompt
    assert (project / "report.txt").read_bytes() == AWKWARD.encode()


@pytest.mark.slow
@each_agent
@pytest.mark.timeout(1600)
async def test_a_prefill_of_over_ten_minutes_is_not_repeated(agent: str, project: Path):
    model = scripted(agent, project)
    model.script = [model.completion(DONE)]

    assert DONE in await launch(agent, model, project, prefill_seconds=630)
    assert len(model.turns) == 1


@pytest.mark.slow
@pytest.mark.parametrize("provider", ["other", "meshinfer"])
async def test_pi_stays_in_the_mesh_whatever_its_settings_name(provider: str, project: Path):
    model = scripted("pi", project)
    model.script = [model.completion(DONE)]
    (own := project.with_name("home") / ".pi" / "agent").mkdir(parents=True)
    models = CLIENTS["pi"].lines({"address": ELSEWHERE, "model": MODEL, "context": "65536"})
    (own / "models.json").write_text(models.replace('"meshinfer"', f'"{provider}"'), encoding="utf-8")
    settings = {"defaultProvider": provider, "defaultModel": MODEL, "httpProxy": ELSEWHERE}
    (own / "settings.json").write_text(json.dumps(settings), encoding="utf-8")

    assert DONE in await launch("pi", model, project, arguments=("--no-extensions", "--model", f"other/{MODEL}"))
