"""The requests that make the agent leave, and the effect of a second one while it is leaving."""

import signal
import subprocess
import sys

import pytest

LEAVING = """
import sys, trio, trio.testing
from meshinfer.cli.commands.up import _cancel_on_signal

async def main():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_cancel_on_signal, nursery.cancel_scope, lambda: None)
        await trio.testing.wait_all_tasks_blocked()
        print("up", flush=True)
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.testing.wait_all_tasks_blocked()
                print("leaving", flush=True)
                await trio.to_thread.run_sync(sys.stdin.readline)
            print("left", flush=True)

trio.run(main)
"""


ON_WINDOWS = """
import ctypes, faulthandler, math, os, sys, threading, time, trio, trio.testing, win32api, win32con, win32gui
from meshinfer.cli.commands.up import _cancel_on_signal, _wait_until_short_notice
from meshinfer.system.signals import ask_to_end

faulthandler.dump_traceback_later(100, exit=True)

def window():
    while not (found := win32gui.FindWindow("meshinfer", f"meshinfer {os.getpid()}")):
        time.sleep(0.01)
    return found

def console_event(kind):
    ctypes.WinDLL("kernelbase").CtrlRoutine(kind)  # where the thread begins that Windows starts for an event

REQUESTS = {
    "leave": lambda: ask_to_end(os.getpid()),
    "ctrl-c": lambda: win32api.GenerateConsoleCtrlEvent(win32con.CTRL_C_EVENT, 0),
    "ctrl-break": lambda: console_event(win32con.CTRL_BREAK_EVENT),
    "taskkill": lambda: win32gui.PostMessage(window(), win32con.WM_CLOSE, 0, 0),
    "close": lambda: console_event(win32con.CTRL_CLOSE_EVENT),
    "logoff": lambda: win32gui.SendMessage(window(), win32con.WM_ENDSESSION, 1, 0),
    "no logoff": lambda: win32gui.SendMessage(window(), win32con.WM_ENDSESSION, 0, 0),
}

def send(name):
    REQUESTS[name]()
    if name in ("close", "logoff"):
        os._exit(99)  # as Windows does when the handler returns
    if name == "no logoff":
        REQUESTS["leave"]()

async def main(first, second=""):
    win32api.SetConsoleCtrlHandler(None, False)  # a test runner may ignore Ctrl-C, which is inherited
    async with trio.open_nursery() as nursery:
        departure_wait = _wait_until_short_notice(nursery.cancel_scope)
        nursery.start_soon(_cancel_on_signal, nursery.cancel_scope, lambda: None)
        await trio.testing.wait_all_tasks_blocked()
        threading.Thread(target=send, args=(first,), daemon=True).start()
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.testing.wait_all_tasks_blocked()
                if second:
                    threading.Thread(target=send, args=(second,), daemon=True).start()
                    with departure_wait:
                        await trio.sleep_forever()
            print("in a hurry" if departure_wait.deadline < math.inf else "patient")

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.windows
@pytest.mark.parametrize(
    ("requests", "code", "words"),
    [
        *(([name], 0, "patient\n") for name in ("leave", "ctrl-c", "ctrl-break", "taskkill", "no logoff")),
        *((names, 0, "in a hurry\n") for names in (["close"], ["logoff"], ["leave", "close"])),
        (["ctrl-c", "ctrl-c"], 130, ""),
    ],
    ids=repr,
)
def test_each_request_of_windows_starts_the_departure(requests: list[str], code: int, words: str):
    command, own_console = [sys.executable, "-c", ON_WINDOWS, *requests], subprocess.CREATE_NO_WINDOW
    done = subprocess.run(command, capture_output=True, text=True, check=False, creationflags=own_console)
    assert (done.returncode, done.stdout) == (code, words), done.stderr


@pytest.mark.ci
@pytest.mark.posix("sends signals")
@pytest.mark.parametrize(
    ("second", "code", "words"),
    [("SIGTERM", 0, "left\n"), ("SIGHUP", 0, "left\n"), ("SIGINT", 128 + signal.SIGINT, "")],
)
def test_only_ctrl_c_ends_a_leaving_agent_at_once(second: str, code: int, words: str):
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", LEAVING], text=True, stdin=pipe, stdout=pipe) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "up\n"
        process.send_signal(signal.SIGTERM)
        assert process.stdout.readline() == "leaving\n"
        process.send_signal(signal.Signals[second])
        if not code:  # the signal arrives before the input that ends the process
            said, _ = process.communicate("\n", timeout=60)
        else:
            said, _ = process.communicate(timeout=60)
    assert (process.returncode, said) == (code, words)
