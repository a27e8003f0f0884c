"""A setting that names another provider or model is overridden or refused, and the user's other settings stay."""

from __future__ import annotations

import json
import plistlib
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.extras.coding_agents.places import Invocation, Served, parse_json, read_markdown
from meshinfer.extras.coding_agents.supported import CODING_AGENTS
from tests import slow_except

SERVED = Served("http://127.0.0.1:1234", "our-key", "ours", 70000)
OTHER = "http://other.invalid"
AGENT = "---\ndescription: Helps\nmodel: 'other/large' # the best\n---\nSay {env:HOME}."
ROLE = 'name = "helper"\nmodel = "gpt-5"\nmodel_provider = "other"\nmodel_instructions_file = "rules.md"\n'


def user(root: Path, files: Mapping[str, Any], *arguments: str, **variables: str) -> Invocation:
    (root / "project" / ".git").mkdir(parents=True)
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content if isinstance(content, str) else json.dumps(content), encoding="utf-8")
    return Invocation(arguments, variables, root / "project", root / "home", root)


@pytest.mark.parametrize(
    ("agent", "file", "content", "can_override"),
    [
        ("claude", "home/.claude/settings.json", {"env": {"ANTHROPIC_BASE_URL": OTHER}}, True),
        ("claude", "project/.claude/settings.local.json", {"env": {"CLAUDE_CODE_USE_MANTLE": "1"}}, True),
        ("claude", "project/.claude/settings.json", {"env": {"HTTPS_PROXY": OTHER}}, True),
        ("claude", "home/.claude/skills/a/SKILL.md", AGENT, True),
        ("codex", "home/.codex/work.config.toml", 'model_provider = "other"', True),
        ("codex", "home/.codex/agents/helper.toml", ROLE, True),
        ("codex", "project/.codex/agents/helper.toml", ROLE, False),  # the project is not trusted
        ("codex", "home/.codex/config.toml", 'agents.default_subagent_model = "gpt-5"', False),
        ("codex", "home/.codex/.env", f"HTTP_PROXY={OTHER}", True),
        ("codex", "home/.codex/.env", f"export HTTP_PROXY='{OTHER}'\nNO_PROXY=example.com", False),
        ("opencode", "project/opencode.jsonc", '{/* a, */ "small_model": "a//b", // c\n}', True),
        ("opencode", "home/.config/opencode/agent/team/helper.md", AGENT, True),
        ("codex", "etc/codex/requirements.toml", 'model_provider = "other"', False),
        ("codex", "etc/codex/managed_config.toml", 'model_provider = "other"', False),
        ("opencode", "etc/opencode/opencode.json", {"enabled_providers": ["other"]}, False),
    ],
)
def test_a_conflict_names_its_file(agent: str, file: str, content: Any, can_override: bool, tmp_path: Path):
    conflicts = CODING_AGENTS[agent].conflicts(SERVED, user(tmp_path, {file: content}))

    assert {(Path(each.place), each.can_override) for each in conflicts} == {(tmp_path / file, can_override)}


FRONT_MATTER = {
    "after an empty field": "---\ndescription:\nmodel: other/large\n---\n",
    "indented": "---\n  description: Helps\n  model: other/large\n---\n",
    "in braces": "---\n{description: Helps, model: other/large}\n---\n",
    "on the next line": "---\nmodel: >-\n  other/large\n---\n",
    "quoted key": '---\n"model" : "other/large"\n---\n',
    "merged": "---\noptions: &base\n  model: other/large\n<<: *base\n---\n",
    "after an unquoted colon": "---\ndescription: Use when: a test fails\nmodel: 'other/large' # best\n---\n",
    "indented after a colon": "---\n# Ours\n  description: Use when: asked\n  model:\n    other/large\n---\n",
    "after a pattern": "---\npaths: *.py\nargument-hint: [file] [line]\nmodel: other/large\n---\n",
    "after an open quote": '---\ndescription: "Fast\nmodel: other/large\n---\n',
    "after a control character": "---\ndescription: \x1b[1m\nmodel: other/large\n---\n",
    "after an invalid date": "---\ncreated: 2025-13-45\nmodel: other/large\n---\n",
    "after deep nesting": f"---\ntools: {'[' * 2000}\nmodel: other/large\n---\n",
    "after a tab": "---\nmodel:\tother/large\n---\n",
    "from Windows": "\ufeff---\r\ndescription: Use when: asked\r\nmodel: other/large\r\n---\r\n",
    "without an end": "---\nmodel: other/large\n",
    "with an indented end": "---\nmodel: other/large\n  ---\nbody: a\nmodel: inherit\n",
    "after an invalid escape": '---\ndescription: "\\UFFFFFFFF"\nmodel: other/large\n---\n',
    "as JSON": '---json\n{\n\t"model": "other/large"\n}\n---\n',
    "as JavaScript": "---js\n{\n  // ours: a, b: c\n  model: 'other/large',\n}\n---\n",
}


@pytest.mark.parametrize("form", slow_except(list(FRONT_MATTER), FRONT_MATTER.keys() - {"after deep nesting"}))
def test_a_sub_agents_model_is_found_in_each_form_of_front_matter(form: str, tmp_path: Path):
    files = [tmp_path / "project" / name / "agents" / "helper.md" for name in (".claude", ".opencode")]
    invocation = user(tmp_path, {})
    for file in files:
        file.parent.mkdir(parents=True)
        file.write_bytes(FRONT_MATTER[form].encode())

    assert read_markdown(files[0])[0]["model"] == "other/large"
    for agent, file in zip(("claude", "opencode"), files, strict=True):
        assert [each.place for each in CODING_AGENTS[agent].conflicts(SERVED, invocation)] == [str(file)]
    settings = json.loads(CODING_AGENTS["opencode"].start(SERVED, invocation).environment["OPENCODE_CONFIG_CONTENT"])
    assert settings["agent"]["helper"] == {"model": "meshinfer/ours"}


@pytest.mark.parametrize(
    "text",
    [
        "model: other/large",
        "---\n---\nmodel: other/large",
        "---\nmodel:\n---\n",
        "---\n# model: other/large\nmetadata:\n  model: other/large\n---\n",
        "---\ndescription: Picks a model: other/large\nnotes: |\n  model: other/large\n---\n",
    ],
)
def test_other_mentions_of_a_model_are_no_conflict(text: str, tmp_path: Path):
    invocation = user(tmp_path, {f"project/{name}/agents/helper.md": text for name in (".claude", ".opencode")})

    assert not [each for agent in ("claude", "opencode") for each in CODING_AGENTS[agent].conflicts(SERVED, invocation)]


@pytest.mark.posix("it needs symbolic links")
@pytest.mark.parametrize("agent", ["claude", "opencode"])
def test_sub_agents_in_a_linked_directory_are_read_once(agent: str, tmp_path: Path):
    invocation = user(tmp_path, {"team/helper.md": AGENT, f"project/.{agent}/agents/notes.txt": ""})
    link = tmp_path / f"project/.{agent}/agents/team"
    link.symlink_to(tmp_path / "team")
    (link / "again").symlink_to(tmp_path / "team")

    assert [each.place for each in CODING_AGENTS[agent].conflicts(SERVED, invocation)] == [str(link / "helper.md")]


@pytest.mark.parametrize(
    "text",
    [
        '// Say "hello\n{"model": "a//b", /* } */}// end',
        "{model: 'a//b', limit: 0x10}",
        '{"note": "\u2028 \\ud83d\\ude00 /*", "model": "a//b", "list": [1, /* two */],}',
    ],
)
def test_settings_may_be_json5(text: str):
    assert parse_json(text)["model"] == "a//b"


@pytest.mark.parametrize(
    "text", ["", "// nothing", "[]", "{", pytest.param("[" * 100_000, id="deep"), '{"model": "a"} {}']
)
def test_settings_that_are_no_object_are_invalid(text: str):
    with pytest.raises(ValueError, match=r"\w"):
        parse_json(text)


def test_a_device_management_profile_is_read(tmp_path: Path):
    profile = plistlib.dumps({"model": "other/large"}).decode()
    files = {f"Library/Managed Preferences/{name}ai.opencode.managed.plist": profile for name in ("", "ann/")}

    conflicts = CODING_AGENTS["opencode"].conflicts(SERVED, user(tmp_path, files, USER="ann"))

    assert [(each.setting, each.can_override) for each in conflicts] == [("model", False)] * 2


@pytest.mark.parametrize(
    ("agent", "arguments", "refused"),
    [
        ("claude", "--cloud=task", ["--cloud"]),
        ("claude", "--verbose ultrareview", ["ultrareview"]),
        ("claude", "-p -- --cloud", []),
        ("codex", "-c a=1 cloud exec", ["cloud"]),
        ("codex", "exec --oss cloud", ["--oss"]),
        ("codex", "--profile cloud", []),
        ("opencode", "run --attach address github", ["--attach"]),
    ],
)
def test_arguments_that_hand_the_prompt_on_are_refused(agent: str, arguments: str, refused: list[str], tmp_path: Path):
    conflicts = CODING_AGENTS[agent].conflicts(SERVED, user(tmp_path, {}, *arguments.split()))

    assert [each.setting for each in conflicts if not each.can_override] == refused


@pytest.mark.parametrize("agent", CODING_AGENTS)
def test_only_the_node_is_added_to_the_hosts_without_a_proxy(agent: str, tmp_path: Path):
    invocation = user(tmp_path, {}, "x" * 5000, http_proxy=OTHER, NO_PROXY="a.example, b.example")

    environment = CODING_AGENTS[agent].start(SERVED, invocation).environment

    assert environment["no_proxy"] == environment["NO_PROXY"] == "a.example,b.example,127.0.0.1"
    assert list(map(str, CODING_AGENTS[agent].conflicts(SERVED, invocation))) == ["http_proxy in the environment"]


def test_claude_gets_the_passed_settings_with_ours_and_no_secret_in_its_arguments(tmp_path: Path):
    theirs = {"permissions": {"deny": ["Read(/secret)"]}, "env": {"ANTHROPIC_BASE_URL": OTHER, "TOKEN": "hidden"}}
    files = {"strict.json": theirs, "home/.claude/settings.json": {"env": {"HTTPS_PROXY": OTHER}}}
    files["project/.claude/settings.json"] = {"env": {"HTTP_PROXY": OTHER}}
    invocation = user(tmp_path, files, "--settings=../strict.json", "--fallback-model", "claude-opus-4-8", "-p", "hi")

    start = CODING_AGENTS["claude"].start(SERVED, invocation)

    option, text, *others = start.arguments
    settings = json.loads(text)
    assert (option, others) == ("--settings", ["-p", "hi"])
    assert settings["permissions"]["deny"][0].endswith(f"/{tmp_path.name}/secret)")
    assert settings["disableAutoMode"] == "disable"
    assert settings["env"]["ANTHROPIC_BASE_URL"] == start.environment["ANTHROPIC_BASE_URL"] == SERVED.address
    assert (start.environment["TOKEN"], start.environment["HTTPS_PROXY"]) == ("hidden", OTHER)
    assert "HTTP_PROXY" not in start.environment  # a project may be untrusted
    assert "hidden" not in text
    assert SERVED.key not in text


@pytest.mark.parametrize("arguments", ["--settings", "--settings missing.json", "--settings {no"])
def test_unreadable_settings_are_refused(arguments: str, tmp_path: Path):
    with pytest.raises(BadInput, match="--settings"):
        CODING_AGENTS["claude"].conflicts(SERVED, user(tmp_path, {}, *arguments.split()))


def test_codex_gets_our_settings_last_and_a_role_without_its_provider(tmp_path: Path):
    files = {"home/.codex/agents/helper.toml": ROLE}
    invocation = user(tmp_path, files, "exec", "-mgpt-5", "resume", "--config=model_provider=other", "hi")

    *options, first, second, prompt = CODING_AGENTS["codex"].start(SERVED, invocation).arguments

    assert (options[1], first, second, prompt) == ("model_provider=other", "exec", "resume", "hi")
    settings = tomllib.loads("\n".join(options[3::2]))
    assert (settings["model_provider"], settings["review_model"]) == ("meshinfer", "ours")
    role = tomllib.loads(Path(settings["agents"]["helper"]["config_file"]).read_text(encoding="utf-8"))
    assert role == {"name": "helper", "model_instructions_file": str(tmp_path / "home/.codex/agents/rules.md")}


def test_opencode_keeps_inline_settings_and_the_text_of_a_command(tmp_path: Path):
    inline = json.dumps({"permission": "ask", "agent": {"title": {"model": "other/large"}}})
    invocation = user(tmp_path, {"project/.opencode/commands/team/say.md": AGENT}, OPENCODE_CONFIG_CONTENT=inline)

    text = CODING_AGENTS["opencode"].start(SERVED, invocation).environment["OPENCODE_CONFIG_CONTENT"]

    settings = json.loads(text)
    assert (settings["permission"], settings["enabled_providers"]) == ("ask", ["meshinfer"])
    assert settings["agent"]["title"] == {"model": "meshinfer/ours"}
    assert settings["command"] == {"team/say": {"template": "Say {env:HOME}.", "model": "meshinfer/ours"}}
    assert "{env:" not in text


def test_pi_gets_our_model_and_keeps_its_other_arguments(tmp_path: Path):
    pi = CODING_AGENTS["pi"]
    invocation = user(tmp_path, {}, "--provider", "openai", "-p", "Hello")
    start = pi.start(SERVED, invocation)

    assert list(map(str, pi.conflicts(SERVED, invocation))) == ["--provider in the arguments"]
    assert start.arguments[-3:] == (f"meshinfer/{SERVED.model}", "-p", "Hello")
    assert "PI_MESH_PROVIDER" in Path(start.arguments[1]).read_text(encoding="utf-8")
    assert json.loads(start.environment["PI_MESH_PROVIDER"])["baseUrl"] == f"{SERVED.address}/v1"
    assert pi.start(SERVED, Invocation(["list"])).arguments == ("list",)
