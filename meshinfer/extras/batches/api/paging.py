"""Divides the lists of files and batches into pages, which stay in order while a client deletes their entries.

A client asks for the page after an id, and often has just deleted that object. The list is sorted by creation time, which
an id does not contain. So the node remembers the times of the objects at which its pages ended.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field

from meshinfer.api.errors import BadParameter

_REMEMBERED_ENDS = 10_000
"""How many ends of pages are remembered. Each takes about 300 bytes."""


class PageQuery(BaseModel):
    after: str = ""
    limit: Annotated[int, Field(ge=1, le=10_000)] | None = None
    order: Literal["asc", "desc"] = "desc"


class ListPages:
    """Cuts pages from lists of objects that have an `id` and a `created_at`."""

    def __init__(self) -> None:
        self._created_at = OrderedDict[tuple[str, str], int]()
        """The creation times of the first and last objects of recent pages, by the client's key and the object's id."""

    def page(
        self, objects: Sequence[Mapping[str, Any]], query: PageQuery, usual_limit: int, key_id: str, before: str = ""
    ) -> dict[str, Any]:
        """The page after `query.after`, or the one before `before`. Raises BadParameter if that id is unknown."""
        places = {each["id"]: (each["created_at"], each["id"]) for each in objects}
        is_descending = (query.order == "desc") != bool(before)
        rest = sorted(objects, key=lambda each: places[each["id"]], reverse=is_descending)
        if cursor := before or query.after:
            place = places.get(cursor) or self._former_place(cursor, key_id)
            rest = [each for each in rest if (own := places[each["id"]]) != place and (own < place) == is_descending]
        data = rest[: query.limit or usual_limit][:: -1 if before else 1]
        ends = data[:1] + data[-1:]
        for each in ends:
            self._created_at[key_id, each["id"]] = each["created_at"]
            self._created_at.move_to_end((key_id, each["id"]))
        while len(self._created_at) > _REMEMBERED_ENDS:
            self._created_at.popitem(last=False)
        first_id, last_id = [each["id"] for each in ends] or (None, None)
        return {
            "object": "list",
            "data": data,
            "first_id": first_id,
            "last_id": last_id,
            "has_more": len(rest) > len(data),
        }

    def _former_place(self, object_id: str, key_id: str) -> tuple[int, str]:
        if (created_at := self._created_at.get((key_id, object_id))) is None:
            what = f"the list has no {object_id[:80]!r} to continue from"
            raise BadParameter("after", what, do="list again from the first page")
        return created_at, object_id
