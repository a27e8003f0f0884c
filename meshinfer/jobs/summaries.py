"""Lists the files, batches and responses of all nodes.

Files and batches can be large. So a node that does not hold one uses only its summary to describe or cancel it, and
fetches a copy only to read its content.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.jobs.requests import ASK_SECONDS
from meshinfer.node.this_node import Mesh
from meshinfer.wire.codec import MAX_MESSAGE_BYTES, decode, encode
from meshinfer.wire.detached import MAX_BATCH, RequestSummary, SummariesReply, SummariesRequest


async def ask_for_summaries(
    mesh: Mesh, method: str, nodes: Iterable[NodeId], request: SummariesRequest
) -> tuple[list[RequestSummary], set[NodeId]]:
    """Ask `nodes` for summaries of their stored requests. Returns those, and the nodes that did not reply."""
    found, silent = list[RequestSummary](), set[NodeId]()

    async def ask(node: NodeId, asked: SummariesRequest) -> None:
        try:
            while True:
                page = decode(SummariesReply, await mesh.call(node, method, encode(asked), ASK_SECONDS))
                found.extend(page.summaries)
                if page.continues_after <= asked.after:
                    return
                asked = replace(asked, after=page.continues_after)
        except MeshinferError:
            silent.add(node)

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(ask, node, request)
    return found, silent


def first_page(summaries: Iterable[RequestSummary]) -> SummariesReply:
    page, size_bytes = list[RequestSummary](), 0
    for summary in summaries:
        size_bytes += len(encode(summary))
        if size_bytes > MAX_MESSAGE_BYTES // 2 or len(page) == MAX_BATCH:
            return SummariesReply(tuple(page), page[-1].header.request_id)
        page.append(summary)
    return SummariesReply(tuple(page))
