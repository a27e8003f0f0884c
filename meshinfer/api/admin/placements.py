"""Converts placements to JSON and back, so that the placement of a preview can be posted. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from meshinfer.api.errors import BadParameter
from meshinfer.api.http.validation import as_parameter, what_is
from meshinfer.base.ids import parse_model_id
from meshinfer.topology.placement import DIRECT, MAX_SEATS, ChannelKind, Offload, Placement, Seat, Strategy

SHARDING: Mapping[Strategy, str] = {"pipeline": "Pipeline", "tensor": "Tensor", "hybrid": "Hybrid"}
INSTANCE_META: Mapping[ChannelKind, str] = {DIRECT: "Libp2p", "mlx-ring": "MlxRing", "mlx-jaccl": "MlxJaccl"}

_PLACEMENT_KEYS = frozenset(Placement.__dataclass_fields__) - {"wanted"} | {"placement_id"}
_SEAT_KEYS = frozenset(Seat.__dataclass_fields__)
_OFFLOAD_KEYS = frozenset(Offload.__dataclass_fields__)


def placement_to_json(placement: Placement) -> dict[str, Any]:
    is_automatic, placement = placement.auto_draft is not None, placement.as_run
    fields = placement.to_json() | ({"auto_draft": True} if is_automatic else {})
    fields.pop("is_fixed", None)  # redundant, because POST /instance sets this flag
    fields.pop("snapshots", None)  # derived from the free memory when the placement is posted
    fields.pop("needed_tokens", None)  # derived from the requests that the instance serves
    if not placement.mtp:
        fields.pop("mtp", None)
    if not placement.draft:
        fields.pop("draft", None)
    return {"placement_id": placement.placement_id, **fields}


def placement_from_json(value: Any) -> Placement:
    """Parse and validate a placement. Whether its nodes exist and have the memory is not checked here.

    Raises:
        BadParameter: fields are unknown, missing or of the wrong type, a layer is not in exactly one seat, or
            `placement_id` does not match the placement.
    """
    fields = _known(value, "placement", _PLACEMENT_KEYS)
    claimed = fields.pop("placement_id", None)
    if fields.pop("auto_draft", False):  # drop an automatically chosen draft model; the planner chooses again
        fields.pop("draft", None)
    seats = fields.get("seats")
    if isinstance(seats, list) and len(seats) <= MAX_SEATS:
        for index, seat in enumerate(seats):
            offload = _known(seat, f"placement.seats.{index}", _SEAT_KEYS).get("offload", {})
            _known(offload, f"placement.seats.{index}.offload", _OFFLOAD_KEYS)
    try:
        placement = msgspec.convert({"mtp": True, "vision": True} | fields, Placement, strict=True)
    except msgspec.ValidationError as error:
        raise BadParameter("placement", f"not a placement: {error}", do="post the placement of a preview") from error
    with as_parameter("placement"):
        parse_model_id(placement.model_id)
        if placement.draft:
            parse_model_id(placement.draft)
        placement.validate()
    if claimed is not None and claimed != placement.placement_id:
        raise BadParameter(
            "placement.placement_id",
            f"the placement was changed: its id would be {placement.placement_id}",
            expected="the unchanged placement of a preview",
            do="for a placement of your own, leave out placement_id",
        )
    return placement


def _known(value: Any, param: str, keys: frozenset[str]) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise BadParameter(param, what_is(param, value), expected="an object")
    unknown = sorted(value.keys() - keys)
    if unknown:
        raise BadParameter(f"{param}.{unknown[0]}", f"unknown field '{unknown[0]}' in '{param}'", do="leave it out")
    return dict(value)
