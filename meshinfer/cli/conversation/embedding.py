"""Requests embeddings for the commands and the Python API, which truncate a text only if the user asks for that."""

from __future__ import annotations

from typing import Any

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.cli.agent_client import post_and_wait


def embeddings(url: str, api_key: str, model: str, texts: str | list[str], *, truncate: bool, option: str) -> Any:
    """The response of `/api/embed`. The error for a long text names `option`, which sets `truncate`."""
    try:
        return post_and_wait(url, api_key, "/api/embed", {"model": model, "input": texts, "truncate": truncate})
    except MeshinferError as error:
        if error.reason != "input_length":
            raise
        raise BadInput(error.summary, do=f"divide the text, or embed only its start with {option}") from error
