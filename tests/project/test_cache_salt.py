"""An empty salt or key id means the owner. Released signatures have that default, so no call may rely on it."""

import ast
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

import meshinfer

PARAMETERS = {"salt", "cache_salt", "key_id", "client_key_id"}
# Unrelated classes have methods of these names too.
RECEIVERS = {
    "encode": "encoder",
    "decode": r".*_process(es\[.*)?",
    "read": r".*_process(es\[.*)?",
    "find": r"self|.*(sessions|kept|warm\w*)",
    "usable_length": r"(?!(best|other|kept)$).*",
    "cached_tokens": r"(?!layer$).*",
    "positions": r"self|.*reader",
    "of": "ConversationDigests",
    "get": r"self|.*_memory",
    "forget": r".*_memory",  # the store itself evicts anybody's
    "remember": r"self|.*warm\w*",
}


def defaults(tree: ast.AST) -> Iterator[tuple[str, bool, int]]:
    """Name, whether it is a method, and position of the salt, for each public callable in which the salt is optional."""
    for parent in (tree, *(each for each in ast.iter_child_nodes(tree) if isinstance(each, ast.ClassDef))):
        members, owner = list(ast.iter_child_nodes(parent)), getattr(parent, "name", "")
        for index, field in enumerate(each for each in members if isinstance(each, ast.AnnAssign)):
            if field.value and ast.unparse(field.target) in PARAMETERS:
                yield owner, False, index
        for function in (each for each in members if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)):
            arguments, name = function.args, owner if function.name == "__init__" else function.name
            names = [each.arg for each in arguments.args if each.arg not in {"self", "cls"}]
            optional = dict(zip(names[::-1], arguments.defaults[::-1], strict=False))
            optional |= dict(zip((each.arg for each in arguments.kwonlyargs), arguments.kw_defaults, strict=True))
            for salt in () if name.startswith("_") else filter(optional.get, PARAMETERS):
                yield name, owner not in {"", name}, names.index(salt) if salt in names else 99


def omissions(sources: Mapping[str, str]) -> list[str]:
    trees = {file: ast.parse(text) for file, text in sources.items() if "salt" in text or "key_id" in text}
    salted = {(*each, file) for file, tree in trees.items() for each in defaults(tree)}
    names, found = {name for name, *_ in salted}, list[str]()
    for file, text in sources.items():
        if not any(name in text for name in names):
            continue
        for call in ast.walk(trees.get(file) or ast.parse(text)):
            if not isinstance(call, ast.Call) or PARAMETERS & {each.arg for each in call.keywords}:
                continue
            function, *given = call.func, *call.args
            if given and last_name(function) in {"partial", "run_sync", "start_soon"}:
                function, *given = given
            if (name := last_name(function)) not in names:
                continue
            receiver = ast.unparse(function).rpartition(".")[0]
            positions = [
                position
                for other, is_method, position, home in salted
                if other == name and (receiver or not is_method) and (receiver != "self" or home == file)
            ]
            is_given = any(len(given) > at and re.search("salt|key_id", ast.unparse(given[at])) for at in positions)
            if positions and not is_given and re.fullmatch(RECEIVERS.get(name, ".*"), receiver):
                found.append(f"{file}: {ast.unparse(call)}")
    return found


def last_name(function: ast.expr) -> str:
    return getattr(function, "attr", getattr(function, "id", ""))


@pytest.mark.ci
def test_live_code_always_passes_the_salt() -> None:
    root = Path(meshinfer.__file__).parent
    files = {path.relative_to(root).as_posix(): path for path in root.rglob("*.py")}
    live = (name for name in files if not name.startswith(("_vendor/", "extras/simulator/")))
    assert omissions({name: files[name].read_text(encoding="utf-8") for name in live}) == []


def test_an_omission_is_found() -> None:
    declared = "class Cache:\n size: int\n salt: str = ''\n def recall(self, tokens, salt=''): ..."
    wrong = ["Cache(1)", "cache.recall(tokens)", "partial(cache.recall, tokens)"]
    calls = "\n".join([*wrong, "Cache(1, salt='')", "cache.recall(tokens, request.cache_salt)"])
    assert omissions({"a": declared, "b": calls}) == [f"b: {each}" for each in wrong]
