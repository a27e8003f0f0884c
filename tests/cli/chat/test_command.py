"""`meshinfer chat`: output of answers, notices and errors, and the requests that it sends."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import BadInput
from meshinfer.cli.app import app
from meshinfer.cli.chat import command as chat
from meshinfer.cli.output.progress import loading_text
from tests.cli.scripted_agent import ScriptedAgent

CHAT = "/v1/chat/completions"


def delta(text: str | None = None, finish: str | None = None):
    return {"choices": [{"index": 0, "delta": {"content": text} if text else {}, "finish_reason": finish}]}


USAGE = {"choices": [], "usage": {"prompt_tokens": 7, "completion_tokens": 3, "total_tokens": 10}}


def ask(agent: ScriptedAgent, *arguments: str, stdin: str | bytes | None = None):
    return CliRunner().invoke(app, ["chat", "tiny", *arguments, "--api", agent.url], input=stdin)


def test_answer_goes_to_stdout_and_statistics_to_stderr(agent: ScriptedAgent):
    agent.streams(CHAT, ": still loading\n\n", delta("Par"), delta("is."), delta(finish="stop"), USAGE)

    result = ask(agent, "What is the capital of France?")

    assert result.exit_code == 0
    assert result.stdout == "Paris.\n"
    assert "3 tokens" in result.stderr


def test_repair_is_reported_once_on_stderr(agent: ScriptedAgent):
    pause = ": repairing 0%\n: repairing 0%\n\n"
    agent.streams(CHAT, delta("Par"), pause, delta("is."), delta(finish="stop"), USAGE)

    result = ask(agent, "What is the capital of France?")

    assert result.stdout == "Paris.\n"
    # It is not known yet whether another node takes over: a crashed runner restarts on the same node.
    assert result.stderr.count("a part of the model is moving or does not respond; the response is paused") == 1


def test_notice_has_its_own_line_if_both_outputs_are_mixed(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Par"), ": repairing 0%\n\n", delta("is."), delta(finish="stop"), USAGE)

    before, notice, after, *_ = ask(agent, "What is the capital of France?").output.splitlines()

    assert (before, after) == ("Par", "is.")
    assert notice.startswith("a part of the model")


def test_error_has_its_own_line_if_both_outputs_are_mixed(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Par"), {"error": {"message": "node ben is lost", "code": "peer_lost"}}, end="")

    result = ask(agent, "What is the capital of France?")

    assert result.output.splitlines() == ["Par", "meshinfer: node ben is lost"]
    assert result.stdout == "Par"


def test_answer_is_not_interpreted_as_markup(agent: ScriptedAgent):
    agent.streams(CHAT, delta("[bold]a[/bold] \\[x]"), delta(finish="stop"), USAGE)

    assert ask(agent, "Hello").stdout == "[bold]a[/bold] \\[x]\n"


def test_options_are_sent_with_the_request(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)

    ask(agent, "Hello", "--system", "Be brief.", "--max-tokens", "5", "--temperature", "0", "--seed", "7")

    (_, body) = agent.asked[-1]
    assert body["messages"] == [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hello"}]
    assert (body["max_completion_tokens"], body["temperature"], body["seed"]) == (5, 0, 7)


def test_model_without_chat_template_continues_the_text(agent: ScriptedAgent):
    agent.says(CHAT, {"error": {"message": "no chat template", "code": "no_chat_template"}}, status=400)
    piece, end = ({"index": 0, "text": text, "finish_reason": why} for text, why in ((" a time", None), ("", "length")))
    agent.streams(
        "/v1/completions",
        {"choices": [piece]},
        {"choices": [end]},
        {"usage": USAGE["usage"] | {"completion_tokens": 100}},
    )

    result = ask(agent, "Once upon", "--system", "A tale.", "--seed", "7")

    assert (result.exit_code, result.stdout) == (0, " a time\n")
    assert result.stderr.count("tiny has no chat template: it continues the text") == 1
    (_, body) = agent.asked[-1]
    assert (body["prompt"], body["seed"], body["max_tokens"]) == ("A tale.\n\nOnce upon", 7, 100)


def test_prompt_can_come_from_stdin(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)

    ask(agent, stdin="A question in a file")

    assert agent.asked[-1][1]["messages"][0]["content"] == "A question in a file"


@pytest.mark.parametrize(
    ("words", "piped", "asked"),
    [
        (["Summarise this."], "A report.\n", "A report.\n\nSummarise this."),
        (["-"], "A question", "A question"),
        (["-", "Summarise this."], "A report.", "A report.\n\nSummarise this."),
        (["5", "-", "3"], "", "5 - 3"),
        (["Hello"], "\n", "Hello"),
        (["Hello"], "Gr\u00fc\u00dfe".encode("latin-1"), "Gr\u00fc\u00dfe\n\nHello"),
    ],
)
def test_piped_text_and_question_are_both_sent(agent: ScriptedAgent, words: list[str], piped: str | bytes, asked: str):
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)

    assert ask(agent, *words, stdin=piped).exit_code == 0

    assert agent.asked[-1][1]["messages"] == [{"role": "user", "content": asked}]


@pytest.mark.parametrize(("piped", "said"), [("", "nothing to ask"), (b"%PDF\0\1", "standard input")])
def test_input_without_a_question_is_refused(agent: ScriptedAgent, piped: str | bytes, said: str):
    result = ask(agent, stdin=piped)

    assert (result.exit_code, agent.asked) == (1, [])
    assert said in result.stderr


def test_a_question_is_not_asked_without_the_text_of_a_dash(agent: ScriptedAgent):
    result = ask(agent, "-", "Summarise this.", stdin="\n")

    assert (result.exit_code, agent.asked) == (1, [])


def test_a_silent_pipe_is_awaited_and_then_an_error(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(chat, "SILENT_SECONDS", 0.0)
    monkeypatch.setattr(chat, "MOST_SILENT_SECONDS", 0.01)
    reading, writing = os.pipe()
    with os.fdopen(reading) as stdin, os.fdopen(writing, "w") as program:
        monkeypatch.setattr(sys, "stdin", stdin)
        with pytest.raises(BadInput, match="silent"):
            chat.read_question(["Summarise this."])
        monkeypatch.setattr(chat, "warn", lambda _: (program.write("A late report."), program.close()))
        assert chat.read_question(["Well?"]) == chat.CommandInput("Well?", "A late report.", words=("Well?",))


@pytest.mark.parametrize(("limit", "code"), [([], 1), (["--max-tokens", "9"], 1), (["--max-tokens", "3"], 0)])
def test_a_response_that_the_context_cuts_fails_the_command(agent: ScriptedAgent, limit: list[str], code: int):
    agent.streams(CHAT, delta("Par"), delta(finish="length"), USAGE)

    result = ask(agent, "Where?", *limit)

    assert (result.exit_code, result.stdout) == (code, "Par\n")


@pytest.mark.ci
@pytest.mark.posix("a loop of sh, which shares its position in the file with the command")
def test_loop_over_a_file_keeps_its_lines(agent: ScriptedAgent, tmp_path: Path):
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)
    (tmp_path / "questions").write_text("one\ntwo\nthree\n")
    loop = f'while read -r line; do {sys.executable} -m meshinfer.cli chat tiny "$line" --api {agent.url}; done'

    subprocess.run(["sh", "-c", f"{loop} < questions"], cwd=tmp_path, check=True, capture_output=True, timeout=60)

    assert [body["messages"][0]["content"] for _, body in agent.asked if body] == ["one", "two", "three"]


def test_json_output_contains_answer_and_statistics(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Par"), delta("is."), delta(finish="length"), USAGE)

    facts = json.loads(ask(agent, "Where?", "--json").stdout)

    assert facts["text"] == "Paris."
    assert facts["finish_reason"] == "length"
    assert facts["completion_tokens"] == 3
    assert facts["ttft_seconds"] >= 0


def test_unknown_model_is_reported(agent: ScriptedAgent):
    agent.says(CHAT, {"error": {"message": "no model is called tiny", "code": "model_not_found"}}, status=404)

    result = ask(agent, "Hello")

    assert result.exit_code == 1
    assert result.stdout == ""
    assert "no model is called tiny" in result.stderr


@pytest.mark.parametrize("end", ["", "data: [DONE]\n\n"])
def test_error_in_the_stream_fails_the_command(agent: ScriptedAgent, end: str):
    agent.streams(CHAT, delta("Par"), {"error": {"message": "node ben is lost", "code": "peer_lost"}}, end=end)

    result = ask(agent, "Hello")

    assert result.exit_code == 1
    assert "node ben is lost" in result.stderr


def test_incomplete_stream_is_an_error(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Par"), end="")

    result = ask(agent, "Hello")

    assert result.exit_code == 1
    assert "incomplete" in result.stderr


def test_server_that_is_not_an_agent_is_reported(agent: ScriptedAgent):
    agent.answers[CHAT] = (404, b"<html>nothing here</html>")

    result = ask(agent, "Hello")

    assert result.exit_code == 1
    assert "not JSON" in result.stderr


def test_missing_api_key_error_names_the_option(agent: ScriptedAgent):
    agent.says(CHAT, {"error": {"message": "an API key is needed"}}, status=401)

    assert "--api-key" in ask(agent, "Hello").stderr


def test_short_name_selects_the_model_from_the_list(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)

    CliRunner().invoke(app, ["chat", "qwen3-0.6b", "Hello", "--api", agent.url])

    assert agent.asked[-1][1]["model"] == "mlx-community/Qwen3-0.6B-4bit"


def test_format_takes_a_schema_from_a_file_unchanged(agent: ScriptedAgent, tmp_path: Path):
    agent.streams(CHAT, delta("{}"), delta(finish="stop"), USAGE)
    schema = {"properties": {"a": {"type": "string"}}}
    (tmp_path / "schema.json").write_text(json.dumps(schema), encoding="utf-16")

    ask(agent, "Hello", "--format", str(tmp_path / "schema.json"))

    assert agent.asked[-1][1]["response_format"]["json_schema"] == {"name": "answer", "schema": schema, "strict": True}


@pytest.mark.parametrize(
    ("given", "said"), [('{"type": }', "column 10"), ('{"type": "strnig"}', "strnig"), ("yaml", "cannot be read")]
)
def test_format_says_why_a_schema_is_invalid(agent: ScriptedAgent, given: str, said: str):
    result = ask(agent, "Hello", "--format", given)

    assert (result.exit_code, agent.asked) == (2, [])
    assert said in " ".join(result.stderr.split())


def test_default_temperature_is_zero(agent: ScriptedAgent):
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)

    ask(agent, "Hello")

    assert agent.asked[-1][1]["temperature"] == 0


def test_context_option_places_the_model_with_that_context(agent: ScriptedAgent):
    agent.says("/instance", {"instances": []})
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)

    assert ask(agent, "Hello", "--context", "512").exit_code == 0

    assert ("/instance", {"model_id": "tiny", "context": 512, "concurrency": None}) in agent.asked


@pytest.mark.parametrize(("context", "sessions", "is_replaced"), [(2048, 0, False), (2049, 0, True), (2049, 1, False)])
def test_context_option_enlarges_the_cache_of_an_idle_model(
    agent: ScriptedAgent, context: int, sessions: int, is_replaced: bool
):
    placement = {"context_tokens": 512, "concurrency": 4}
    running = {"model_id": "tiny", "state": "ready", "placement": placement, "seats": [{"sessions": sessions}]}
    agent.says("/instance", {"instances": [running]})
    agent.streams(CHAT, delta("Yes."), delta(finish="stop"), USAGE)

    assert ask(agent, "Hello", "--context", str(context)).exit_code == 0

    wishes = [body for path, body in agent.asked if path == "/instance" and body]
    assert wishes == [{"model_id": "tiny", "context": context, "concurrency": None, "replace": True}] * is_replaced


@pytest.mark.parametrize("dropped", [0, 4])
def test_dropped_messages_are_reported(agent: ScriptedAgent, dropped: int):
    agent.streams(CHAT, {**delta("Yes."), "dropped_messages": dropped}, delta(finish="stop"), USAGE)

    result = ask(agent, "Hello")

    assert agent.asked[-1][1]["truncation"] == "keep_documents"
    assert ("messages were dropped" in result.stderr) == bool(dropped)


def test_errors_name_seats_and_instances_only_on_request(agent: ScriptedAgent):
    message = "node ben has no seat 1 of instance 0123456789abcdef: epoch 3 of instance 0123456789abcdef is stale"
    agent.says(CHAT, {"error": {"message": message, "code": "peer_lost"}}, status=503)

    assert "node ben has no part of the model: a placement is stale" in ask(agent, "Hello").stderr
    assert message in ask(agent, "Hello", "--verbose").stderr


def test_a_model_under_repair_is_not_called_broken():
    assert loading_text({"model_id": "tiny", "state": "broken", "progress": 1.0}, "", "") == "repairing tiny …"
