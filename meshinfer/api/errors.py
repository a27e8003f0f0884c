"""Converts errors to HTTP: status, headers, and the body in each format (`protocols` selects the format by path). Pure.

| code                     | status | a client should                         |
|--------------------------|--------|-----------------------------------------|
| bad_input and subclasses | 400    | change the request                      |
| invalid_api_key          | 401    | send the key                            |
| forbidden                | 403    | use another address or key              |
| model_not_found, instance_not_found, not_found | 404 | request another one        |
| method_not_allowed       | 405    | use one of `Allow`                      |
| refused                  | 409    | check the state of the mesh             |
| response_diverged        | 409    | send the request again                  |
| body_too_large           | 413    | send less                               |
| queue_full               | 429    | wait (`Retry-After`)                    |
| no_room, peer_lost       | 503    | wait (`Retry-After`)                    |
| node_leaving             | 503    | ask another node                        |
| deadline_exceeded        | 504    | request less, or try again              |
| protocol_error           | 502    | report a bug: two nodes disagree        |
| anything else            | 500    | report a bug                            |
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, TypedDict, Unpack

from meshinfer.base.errors import BadInput, ErrorFacts, MeshinferError, UnknownModel


class BadParameter(BadInput):
    """A part of the request body is invalid. `param` is its path."""

    def __init__(self, param: str, what: str, *, expected: str = "", do: str = "", **facts: Unpack[ErrorFacts]) -> None:
        super().__init__(what, expected=expected, do=do, **facts)
        self.param = param


class UnsupportedParameter(BadParameter):
    """A part of the protocol that is not supported. Such parts are rejected instead of ignored."""

    code = "unsupported_parameter"


class ContextExceeded(BadParameter):
    """The prompt does not fit into the usable context. Clients check for this code."""

    code = "context_length_exceeded"

    def __init__(
        self,
        param: str,
        what: str,
        *,
        expected: str = "",
        do: str = "",
        prompt_tokens: tuple[int, int] | None = None,
        **facts: Unpack[ErrorFacts],
    ) -> None:
        """Create the error. `prompt_tokens` is the pair (actual length, maximum length) of the prompt."""
        super().__init__(param, what, expected=expected, do=do, **facts)
        self.prompt_tokens = prompt_tokens


class MethodNotAllowed(BadInput):
    """The path does not support this method."""

    code = "method_not_allowed"


class NotAllowed(MeshinferError):
    """The API key is missing or wrong."""

    code = "invalid_api_key"


class BodyTooLarge(MeshinferError):
    """The body is larger than `api_body_limit_bytes`."""

    code = "body_too_large"


class SchemaViolation(MeshinferError):
    """The model's output does not match a strict schema. It is reported with HTTP status 502."""

    code = "schema_violation"


_STATUS = {
    "bad_input": 400,
    "unsupported_parameter": 400,
    "context_length_exceeded": 400,
    "no_chat_template": 400,
    "missing_extra": 400,
    "previous_response_not_found": 400,
    "invalid_api_key": 401,
    "forbidden": 403,
    "not_found": 404,
    "model_not_found": 404,
    "instance_not_found": 404,
    "method_not_allowed": 405,
    "refused": 409,
    "file_in_use": 409,
    "response_diverged": 409,
    "body_too_large": 413,
    "queue_full": 429,
    "corrupt_model": 500,
    "protocol_error": 502,
    "schema_violation": 502,
    "no_room": 503,
    "node_leaving": 503,
    "peer_lost": 503,
    "deadline_exceeded": 504,
}

# Retry delays for transient errors. Detecting a lost node and reloading its model takes a few seconds; queues move
# faster. `node_leaving` is excluded, because the client would retry on this node, which will be gone.
_RETRY_AFTER_SECONDS = {"queue_full": "1", "no_room": "5", "peer_lost": "5"}

_WARNING_CHARACTERS = 2000
"""Maximum length of the warning header. nginx allows 4 KiB for all headers of a response."""

_OPENAI_TYPES = {401: "authentication_error", 403: "permission_error", 429: "rate_limit_error"}
_ANTHROPIC_TYPES = {
    **_OPENAI_TYPES,
    404: "not_found_error",
    413: "request_too_large",
    503: "overloaded_error",
    504: "timeout_error",
}


class ErrorFields(TypedDict):
    reason: str
    node: str
    summary: str
    remedy: str
    command: str


class OpenAiDetails(ErrorFields):
    message: str
    type: str
    param: str | None
    code: str


class OpenAiError(TypedDict):
    error: OpenAiDetails


class _AnthropicDetails(ErrorFields):
    type: str
    message: str
    code: str


class AnthropicError(TypedDict):
    type: Literal["error"]
    error: _AnthropicDetails


class OllamaError(ErrorFields):
    error: str
    code: str


def status_of(error: MeshinferError) -> int:
    return _STATUS.get(error.code, 500)


def headers_of(error: MeshinferError) -> dict[str, str]:
    """Return the headers that say whether and when to retry. OpenAI's and Anthropic's clients honour them."""
    retry_after = _RETRY_AFTER_SECONDS.get(error.code)
    # Without `x-should-retry`, the official clients retry every 409 and 5xx twice, each for up to 10 minutes.
    return {"retry-after": retry_after} if retry_after else {"x-should-retry": "false"}


def warning_headers(warnings: Sequence[str]) -> dict[str, str]:
    """Return the warning header, which reports input that was omitted or may have been misinterpreted."""
    text = "; ".join(warnings).encode("unicode_escape").decode()
    return {"x-meshinfer-warning": text[:_WARNING_CHARACTERS].strip()} if text else {}


def setting_remedy(name: str, value: str) -> str:
    """Return the advice to change a setting, for a user who cannot change what their program sends."""
    return f"run `meshinfer config set {name} {value}` and `meshinfer restart`"


def error_fields(error: MeshinferError) -> ErrorFields:
    """Return the structured fields that every error format includes, so that no client has to parse the message."""
    return {
        "reason": error.reason,
        "node": error.node,
        "summary": error.summary,
        "remedy": error.do,
        "command": error.command,
    }


def openai_body(error: MeshinferError) -> dict[str, Any]:
    """OpenAI's error body. The control endpoints use it too."""
    status = status_of(error)
    kind = _OPENAI_TYPES.get(status, "invalid_request_error" if status < 500 else "server_error")
    param = error.param if isinstance(error, BadParameter) else None
    message = str(error)
    if isinstance(error, ContextExceeded) and error.prompt_tokens:
        # OpenAI's wording. LiteLLM and many agents look for it, and then compact the conversation.
        tokens, most = error.prompt_tokens
        message = (
            f"This model's maximum context length is {most + 1} tokens. "
            f"However, your {error.param} resulted in {tokens} tokens. Please {error.do or 'shorten it'}."
        )
    return {"error": {"message": message, "type": kind, "param": param, "code": error.code, **error_fields(error)}}


def anthropic_body(error: MeshinferError) -> dict[str, Any]:
    """Anthropic's error body, which is also the `error` event of a stream."""
    status = status_of(error)
    kind = _ANTHROPIC_TYPES.get(status, "invalid_request_error" if status < 500 else "api_error")
    message = str(error)
    if isinstance(error, ContextExceeded) and error.prompt_tokens:
        # Claude Code parses this wording and the numbers, and then compacts the conversation.
        message = "prompt is too long: {} tokens > {} maximum: {}".format(*error.prompt_tokens, message)
    elif isinstance(error, UnknownModel):
        message += " Claude Code takes its models from ANTHROPIC_MODEL and ANTHROPIC_DEFAULT_HAIKU_MODEL."
    return {"type": "error", "error": {"type": kind, "message": message, "code": error.code, **error_fields(error)}}


def ollama_body(error: MeshinferError) -> dict[str, Any]:
    """Ollama's error body, which is also the last line of a failed stream."""
    return {"error": str(error), "code": error.code, **error_fields(error)}


def meshinfer_error_in(error: BaseException) -> MeshinferError | None:
    """The error itself, or the first MeshinferError in an exception group from a nursery."""
    if isinstance(error, MeshinferError):
        return error
    if isinstance(error, BaseExceptionGroup):
        return next((found for inner in error.exceptions if (found := meshinfer_error_in(inner))), None)
    return None


def drop_tracebacks(error: BaseException | None) -> None:
    """Clear the tracebacks of an error and its causes. Call this after sending the error.

    The frames form a reference cycle with the error. That cycle would keep the request's data alive until a garbage
    collection, which pauses the agent.
    """
    if error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        drop_tracebacks(error.__cause__)
        drop_tracebacks(error.__context__)
