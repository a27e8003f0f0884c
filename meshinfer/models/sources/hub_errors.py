"""Converts the hub's error responses to errors with a cause and a remedy."""

from __future__ import annotations

import os
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import httpx
from huggingface_hub import constants, get_token
from huggingface_hub.errors import (
    HfHubHTTPError,
    HFValidationError,
    HTTPError,  # pyright: ignore[reportPrivateImportUsage] - httpx's or httpx2's, by the library's version
    OfflineModeIsEnabled,
)

from meshinfer.base.display import is_printable_line, without_login
from meshinfer.base.errors import BadInput, MeshinferError, PeerLost, UnknownModel
from meshinfer.base.https import TRUST_REMEDY, rejected_certificate
from meshinfer.base.units import format_list
from meshinfer.models.sources.http_download import (
    BUSY,
    asked_pause,
    busy_reason,
    firewall_remedy,
    one_line,
    other_host,
    web_page,
)
from meshinfer.models.sources.hub_address import hf_command

ELSEWHERE = "pull from a directory, or from another node of the mesh while `meshinfer up` runs here"
_TOKEN_VARIABLES = ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN")
_MAX_DETAIL_CHARACTERS = 200


@contextmanager
def hub_errors(repository: str) -> Generator[None]:
    """Convert the errors of requests to the hub to meshinfer's. Errors of the disk pass unchanged."""
    try:
        yield
    except MeshinferError:
        raise
    except (HfHubHTTPError, httpx.HTTPStatusError) as error:
        status, headers = error.response.status_code, error.response.headers
        # An error from another host usually means a blocked CDN. But a mirror may also redirect to the hub itself, so
        # errors that look like the hub's own are reported as such.
        is_explained = status in (401, 407, 429) or "X-Error-Code" in headers or _detail(headers)
        if (cdn := other_host(error, constants.ENDPOINT)) and not is_explained:
            raise _blocked(cdn, repository, busy_reason(status)) from error
        raise refused(status, headers, repository, _short_text(error.response)) from error
    except OfflineModeIsEnabled as error:
        raise PeerLost(
            f"HF_HUB_OFFLINE is set, and the hub's cache on this machine does not hold {repository} whole",
            do=f"unset HF_HUB_OFFLINE and pull again, or {ELSEWHERE}",
        ) from error
    except HFValidationError as error:
        raise BadInput(f"{repository} is not a name of the hub: {one_line(error)}", expected="`owner/name`") from error
    except (HTTPError, httpx.HTTPError, httpx.InvalidURL, ConnectionError) as error:
        raise _unreachable(error, repository) from error


@contextmanager
def hub_answers(repository: str) -> Generator[None]:
    """Convert errors as `hub_errors` does, plus the parser errors that the hub's library raises for bad responses."""
    try:
        with hub_errors(repository):
            yield
    except MeshinferError, KeyboardInterrupt:
        raise
    except UnicodeEncodeError as error:
        raise BadInput(
            "the hub's token contains invalid characters", do=_other_token(), reason="needs_token"
        ) from error
    except ValueError as error:  # the response is not JSON
        raise web_page(_host(), "the hub's list of files") from error
    except Exception as error:
        raise PeerLost(
            f"{endpoint()} does not respond like the hub for {repository} ({type(error).__name__}: {one_line(error)})",
            do=f"check HF_ENDPOINT, or {ELSEWHERE}",
        ) from error


def refused(status: int, headers: Mapping[str, str], repository: str, text: str = "") -> MeshinferError:
    """The error for a response with an error status. `text` is its body, if that is a sentence."""
    code, detail = headers.get("X-Error-Code", ""), _detail(headers)
    has_token = bool(get_token())
    if status == 403 and not (code or detail):  # the hub itself would have given a reason in the headers
        return BadInput(
            f"{repository} is not allowed here{f' ({text})' if text else ''}: a proxy or mirror refuses it, not the hub",
            do=f"ask its administrators, or {ELSEWHERE}",
            reason="proxy",
        )
    if code == "GatedRepo":
        return BadInput(
            f"{repository} is gated: access needs an account that has accepted its terms",
            do=f"accept the terms at {endpoint()}/{repository}, then "
            + ("pull again; the token needs the right to read gated repositories" if has_token else _LOG_IN),
            reason="needs_token",
        )
    if status == 401 and has_token and code != "RepoNotFound":
        # Blame the token: with an invalid token, the hub refuses even public repositories.
        return BadInput(
            f"the hub refuses the token of {_token_place()}: it is wrong or expired{detail}",
            do=_other_token(),
            reason="needs_token",
        )
    if status in (401, 404) and code != "EntryNotFound":
        return UnknownModel(
            f"{endpoint()} has no repository {repository}, or it is private",
            do="check its name" + ("" if has_token else f"; for a private one {_LOG_IN}"),
            reason="" if has_token else "needs_token",
        )
    if status == 402:
        return BadInput(
            f"the hub requires payment for {repository}: the account's quota is used up{detail}",
            do=f"see {endpoint()}/settings/billing, or {ELSEWHERE}",
        )
    if status == 403:
        return BadInput(
            f"the hub forbids downloading {repository}{detail}",
            do=f"{_other_token()}, or {ELSEWHERE}",
            reason="needs_token",
        )
    if status == 407:
        return BadInput(
            "the proxy requires a user name and a password",
            do="set HTTPS_PROXY=http://NAME:PASSWORD@HOST:PORT and pull again",
            reason="proxy",
        )
    if status in BUSY:
        seconds = asked_pause(headers, 0.0)
        hint = "" if has_token or status != 429 else "; with HF_TOKEN the limit is higher"
        return PeerLost(
            f"{_host()} is unavailable for {repository}: {busy_reason(status)}",
            do=f"pull again {f'in {seconds:.0f} s' if seconds else 'later'} to continue from here{hint}",
        )
    return PeerLost(
        f"{_host()} returns HTTP {status} for {repository}{detail}",
        do=f"check HF_ENDPOINT, try again later, or {ELSEWHERE}",
    )


_LOG_IN = f"set HF_TOKEN or run `{hf_command()} auth login`, and pull again"


def _blocked(cdn: str, repository: str, reason: str) -> PeerLost:
    return PeerLost(
        f"{cdn} does not send the files of {repository}: {reason}", do=f"{firewall_remedy(cdn)}, or {ELSEWHERE}"
    )


def _unreachable(error: Exception, repository: str) -> MeshinferError:
    reason, cdn = one_line(error), other_host(error, constants.ENDPOINT)
    if rejected := rejected_certificate(error):
        reason, do = rejected, TRUST_REMEDY
    elif "redirects" in reason or not constants.ENDPOINT.startswith(("http://", "https://")):
        do = f"check HF_ENDPOINT, which is {endpoint()}"
    elif cdn:
        return _blocked(cdn, repository, reason)
    else:
        # Being offline is normal, so only a variable that the user has set is a suspect.
        named = [
            name for name in ("HTTPS_PROXY", "HF_ENDPOINT") if os.environ.get(name) or os.environ.get(name.lower())
        ]
        do = f"check {format_list(['the connection', *named])} and pull again to continue from here, or {ELSEWHERE}"
    return PeerLost(f"{cdn or endpoint()} cannot be reached for {repository}: {reason}", do=do)


def _short_text(response: Any) -> str:
    """The body of an httpx or httpx2 response, if it is a sentence and not a web page."""
    try:
        text = " ".join(response.text.split()).rstrip(".")
    except RuntimeError:  # the body of a streamed response was not read
        return ""
    return (
        text if is_printable_line(text) and len(text) <= _MAX_DETAIL_CHARACTERS and text[:1] not in {"<", "{"} else ""
    )


def _detail(headers: Mapping[str, str]) -> str:
    text = " ".join(headers.get("X-Error-Message", "").split())[:_MAX_DETAIL_CHARACTERS].rstrip(".")
    return f" ({text})" if text else ""


def _token_place() -> str:
    return next((name for name in _TOKEN_VARIABLES if os.environ.get(name)), f"`{hf_command()} auth login`")


def _other_token() -> str:
    place = _token_place()
    how = f"unset {place}" if place in _TOKEN_VARIABLES else f"run `{hf_command()} auth logout`"
    return f"{how} for public models, or get another token at {endpoint()}/settings/tokens"


def endpoint() -> str:
    """The hub's address for messages."""
    return without_login(constants.ENDPOINT)


def _host() -> str:
    return endpoint().partition("://")[2] or endpoint()
