"""Prints what an agent knows about a model, for `meshinfer show` and for `/show` in a conversation."""

from __future__ import annotations

from rich.text import Text

from meshinfer.cli.agent_client import post
from meshinfer.cli.output.terminal import Table, err, out, printable

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def print_field(url: str, api_key: str, model: str, field: str) -> None:
    """Print one field of the `/api/show` response. Control characters are replaced only on a terminal."""
    text: str = post(url, api_key, "/api/show", {"model": model}).get(field, "")
    if not text:
        err.print(f"{model} has no {field}.")
        return
    out.file.write((printable(text) if out.is_terminal else text).removesuffix("\n") + "\n")


def print_model(url: str, api_key: str, model: str) -> None:
    """Print a table of a model's architecture, size, capabilities and parameters."""
    from meshinfer.models.formats.extras import extra_title
    from meshinfer.topology.engines import DEFAULT_ENGINE

    shown = post(url, api_key, "/api/show", {"model": model})
    details, info = shown["details"], shown["model_info"]
    family, extra = details["family"], info.get("meshinfer.extra")
    engines = info.get("meshinfer.engines", DEFAULT_ENGINE)
    if extra and extra != engines:
        engines += f" (needs {extra_title(extra)})"
    table = Table("", "")
    for label, value in (
        ("architecture", family),
        ("parameters", details["parameter_size"]),
        ("layers", info[f"{family}.block_count"]),
        ("context length", info[f"{family}.context_length"]),
        ("embedding length", info[f"{family}.embedding_length"]),
        ("quantization", details["quantization_level"]),
        ("format", details.get("format", "safetensors")),
        ("engines", engines),
        ("capabilities", ", ".join(shown["capabilities"])),
    ):
        table.add_row(f"  {label}", printable(str(value)))
    if info.get("meshinfer.tool_call_format") == "unknown":
        table.add_row("  tool calls", "unknown format; the model is prompted for the common one")
    if parent := details.get("parent_model"):
        table.add_row("  weights", printable(parent.removesuffix(":latest")))
    for name, _, value in (line.partition(" ") for line in shown.get("parameters", "").splitlines()):
        if name != "num_ctx":
            table.add_row(f"  {printable(name)}", printable(value))
    if system := " ".join(shown.get("system", "").split()):
        table.add_row("  system", printable(system if len(system) <= 60 else f"{system[:59]}…"))
    out.print(Text(model, style="bold"), table, sep="\n", crop=False)
    for caveat in info.get("meshinfer.caveats", ()):
        out.print(printable(caveat), markup=False, soft_wrap=True)
