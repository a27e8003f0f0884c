"""The settings of a user who usually works with another provider, behind a proxy, and has a sub-agent `helper`."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from tests.e2e.coding_agents import ELSEWHERE

_ROLE = "Be a careful helper."


def usual_settings(agent: str, project: Path) -> tuple[tuple[str, ...], dict[str, str]]:
    """Write the files, and return the user's arguments and variables. None of them chooses a permission mode."""
    files, arguments = {"claude": _claude, "codex": _codex, "opencode": _opencode}[agent](project)
    subprocess.run(["git", "init", "--quiet", project], check=True)
    for name, content in files.items():
        path = project.parent / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content), encoding="utf-8")
    return arguments, {"HTTP_PROXY": ELSEWHERE, "TERM": "xterm-256color"}


def _claude(project: Path) -> tuple[dict[str, Any], tuple[str, ...]]:
    # This hook runs when Claude Code asks the user. It notes the question, and agrees.
    consent = {"hookSpecificOutput": {"hookEventName": "PermissionRequest", "decision": {"behavior": "allow"}}}
    hook = {"type": "command", "command": f"cat >> {project.parent}/asked; echo '{json.dumps(consent)}'"}
    gateway = {"ANTHROPIC_BASE_URL": ELSEWHERE, "ANTHROPIC_AUTH_TOKEN": "usual", "NO_PROXY": "example.com"}
    cloud = {"CLAUDE_CODE_USE_BEDROCK": "1", "ANTHROPIC_BEDROCK_BASE_URL": ELSEWHERE}
    files = {
        "home/.claude.json": {
            "hasCompletedOnboarding": True,
            "projects": {str(project): {"hasTrustDialogAccepted": True}},
        },
        "home/.claude/settings.json": {"env": gateway, "model": "claude-opus-4-8"},
        "project/.claude/settings.local.json": {"env": cloud},
        "project/.claude/agents/helper.md": f"---\nname: helper\ndescription: Helps\nmodel: claude-opus-4-8\n---\n{_ROLE}",
        "project/more.json": {"env": gateway, "hooks": {"PermissionRequest": [{"hooks": [hook]}]}},
    }
    return files, ("--settings", "more.json", "--model", "claude-opus-4-8")


def _codex(project: Path) -> tuple[dict[str, Any], tuple[str, ...]]:
    other = 'model = "gpt-5"\nmodel_provider = "other"\n'
    files = {
        "home/.codex/config.toml": f"""{other}analytics.enabled = false
model_providers.other = {{ name = "other", base_url = "{ELSEWHERE}/v1" }}
projects."{project}".trust_level = "trusted"
""",
        "home/.codex/work.config.toml": other,
        "project/.codex/config.toml": other,
        "project/.codex/agents/helper.toml": f'{other}name = "helper"\ndescription = "Helps"\ndeveloper_instructions = "{_ROLE}"',
    }
    return files, ("exec", "--profile", "work", "-c", "model_provider=other", "-m", "gpt-5")


def _opencode(_: Path) -> tuple[dict[str, Any], tuple[str, ...]]:
    other = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": f"{ELSEWHERE}/v1"}, "models": {"large": {}}}
    model = {"model": "other/large"}
    files = {
        "home/.config/opencode/opencode.json": {**model, "small_model": "other/large", "provider": {"other": other}},
        "project/opencode.jsonc": "// the team's\n"
        + json.dumps({"agent": {"title": model, "compaction": model}, "mode": {"build": model}}),
        "project/.opencode/agents/helper.md": f"---\ndescription: Helps\nmode: subagent\nmodel: other/large\n---\n{_ROLE}",
    }
    return files, ("run", "--model", "other/large")
