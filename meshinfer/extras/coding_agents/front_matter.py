"""Parses the front matter of a coding agent's Markdown files: sub-agents, commands and skills.

Front matter is YAML, but opencode and Claude Code also accept invalid YAML, such as `description: Use when: a test
fails`. Their recovery rules differ and change, so this module parses invalid YAML field by field. It may therefore
report a `model` field that the coding agent ignores, but it misses none that the coding agent uses.
"""

from __future__ import annotations

import re
from contextlib import suppress

# ruff: noqa: PLC0415 - PyYAML is imported at its first use, so that `--help` is fast

_PARTS = re.compile(r"---[^\n]*\n(.*?)(?:^---[^\n]*\n?|\Z)(.*)", re.DOTALL | re.MULTILINE)
"""Splits a file into front matter and body. The closing `---` is optional, as in opencode."""
_INDENTED_END = re.compile(r"^[ \t]+---", re.MULTILINE)
"""Matches an indented `---`, which only Claude Code treats as the end of the front matter."""
_FIELD = re.compile(r"""["']?([\w-]+)["']?[ \t]*:(.*)""", re.DOTALL)
_MODEL_IN_BRACES = re.compile(r"""[{,\n]\s*["']?model["']?\s*:\s*([^,}\n]+)""")


def split_front_matter(text: str) -> tuple[dict[str, str], str]:
    """Split Markdown into its non-null front matter fields and its body. Lists and mappings stay as source text."""
    found = _PARTS.match(text)
    if not found:
        return {}, text.strip()
    header, body = found.groups()
    fields = _fields(header)
    if (end := _INDENTED_END.search(header)) and (model := _fields(header[: end.start()]).get("model")):
        fields["model"] = model
    return fields, body.strip()


def _fields(header: str) -> dict[str, str]:
    try:
        return _yaml_fields(header)
    except ValueError:
        return _repaired_fields(header.expandtabs(2))


def _yaml_fields(header: str) -> dict[str, str]:
    """Parse `header` as a YAML mapping, or raise ValueError.

    Scalars stay strings, because PyYAML would convert `no` to false and the coding agents do not.
    """
    import yaml

    try:
        loader = yaml.SafeLoader(header)
        root = loader.get_single_node()
        if not isinstance(root, yaml.MappingNode):
            raise ValueError("it is not a mapping")  # noqa: TRY004 - the text is wrong, not its type
        loader.flatten_mapping(root)  # resolves merge keys such as `<<: *defaults`
    except (yaml.YAMLError, RecursionError, OverflowError) as error:
        raise ValueError("it is not YAML") from error

    def text(node: yaml.Node) -> str:
        is_scalar = isinstance(node, yaml.ScalarNode)
        return (node.value if is_scalar else header[node.start_mark.index : node.end_mark.index]).strip()

    return {text(key): text(value) for key, value in root.value if not value.tag.endswith(":null")}


def _repaired_fields(header: str) -> dict[str, str]:
    lines = [line for line in header.split("\n") if line.strip() and not line.lstrip().startswith("#")]
    if not lines:
        return {}
    if lines[0].lstrip().startswith("{"):  # opencode also accepts a JavaScript object
        found = _MODEL_IN_BRACES.search(header)
        return {"model": found[1].strip("\"' ")} if found else {}
    indent = len(lines[0]) - len(lines[0].lstrip(" "))
    fields: dict[str, str] = {}
    for entry in re.split(r"\n(?=\S)", "\n".join(re.sub(rf"^ {{0,{indent}}}", "", line) for line in lines)):
        with suppress(ValueError):
            fields |= _yaml_fields(entry)
            continue
        if found := _FIELD.match(entry):
            fields[found[1]] = found[2].strip()
    return fields
