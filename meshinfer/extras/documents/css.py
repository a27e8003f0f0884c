"""Looks up an element's CSS properties, limited to the few that change the meaning of text. Pure.

Selectors may have tags, classes, ids and ancestors. A rule with any other condition is ignored.
A tick or cross that `::before` or `::after` shows becomes the property `tick`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from meshinfer.extras.documents.office_package import Element
from meshinfer.extras.documents.symbols import tick_of

_DECLARATION = re.compile(
    r"(?<![\w-])(display|visibility|text-decoration|vertical-align|list-style|font-family|font-weight|font-style"
    r"|font-size|position|top)"
    r"(?:-line|-type)?\s*:\s*([^;]*)",
    re.IGNORECASE,
)
_CONTENT = re.compile(r"""(?<![\w-])content\s*:\s*["']\s*(?:\\([0-9a-fA-F]{4})|(.))""")
_GENERATED = re.compile(r"::?(before|after)\s*$")
_SELECTOR = re.compile(r"[\w.#\s>*-]+")
_NAME = re.compile(r"[.#]?[\w-]+")

_Rule = tuple[tuple[int, ...], list[frozenset[str]], dict[str, str]]
"""A CSS rule: its precedence, the tags, classes and ids that each step of its selector requires, and its properties."""


class StyleRules:
    def __init__(self, sheets: Iterable[str]) -> None:
        self._rules: dict[str, list[_Rule]] = {}
        """The rules, indexed by one tag, class or id that a matching element must have."""
        for order, (selector, properties) in enumerate(rule for sheet in sheets for rule in _rules(sheet)):
            words = selector.replace(">", " > ").split()
            steps = [_NAME.findall(word) for word in words]
            names = [name for step in steps for name in step]
            if steps and steps[-1]:
                weight = (*(sum(name[0] == sign for name in names) for sign in "#."), len(names), order)
                needed = [frozenset(step or [word]) for step, word in zip(steps, words, strict=True)]
                self._rules.setdefault(steps[-1][-1], []).append((weight, needed, properties))

    def properties(self, element: Element) -> dict[str, str]:
        """The element's own properties, without inherited ones."""
        names = _names(element)
        rules = [rule for name in names for rule in self._rules.get(name, ()) if _matches(element, rule[1])]
        found: dict[str, str] = {}
        for own in (
            *(rule[2] for rule in sorted(rules, key=lambda rule: rule[0])),
            _declared(element.get("style", "")),
        ):
            found |= {key: value for key, value in own.items() if "!" in value or "!" not in found.get(key, "")}
        return {key: value.partition("!")[0].strip() for key, value in found.items()}


def _declared(block: str) -> dict[str, str]:
    return {key.lower(): value.lower() for key, value in _DECLARATION.findall(block)}


def _rules(sheet: str) -> Iterator[tuple[str, dict[str, str]]]:
    sheet = re.sub(r"/\*.*?(?:\*/|\Z)|<!--|-->", "", sheet, flags=re.DOTALL)
    heads: list[str] = []
    parts = re.split("([{}])", sheet)
    for text, brace in zip(parts[::2], parts[1::2], strict=False):
        if brace == "{":
            heads.append(text.rpartition(";")[2].strip())
        elif heads:
            selectors, properties = heads.pop(), _declared(text)
            content = _CONTENT.search(text)
            shown = tick_of(content[2] or chr(int(content[1], 16)), "") if content and not heads else ""
            for selector in selectors.split(",") if shown else ():
                if _GENERATED.search(selector) and _SELECTOR.fullmatch(owner := _GENERATED.sub("", selector)):
                    yield owner, {"tick": shown}
            if not all(re.fullmatch(r"@media\s+(all|screen)|@layer.*", head) for head in heads):
                # From a conditional rule, such as a media query, keep only a visible `display`: text shown on some
                # screens does not count as hidden.
                is_shown = "none" not in properties.get("display", "none") and "print" not in "".join(heads)
                properties = {"display": properties["display"]} if is_shown else {}
            for selector in selectors.split(",") if properties else ():
                if _SELECTOR.fullmatch(selector):
                    yield re.sub(r"(?<![\w.#-])\w+", lambda tag: tag[0].lower(), selector), properties


def _names(element: Element) -> set[str]:
    return {"*", element.tag, f"#{element.get('id')}", *(f".{name}" for name in element.get("class", "").split())}


def _matches(element: Element, steps: list[frozenset[str]]) -> bool:
    """Whether an element matches a selector. Each step takes the nearest matching ancestor, so the time is linear."""
    if not steps[-1] <= _names(element):
        return False
    ancestors, is_parent = element.iterancestors(), False
    for step in reversed(steps[:-1]):
        if ">" in step:
            is_parent = True
            continue
        fits = (step <= _names(each) for each in ancestors)
        if not (next(fits, False) if is_parent else any(fits)):
            return False
        is_parent = False
    return True
