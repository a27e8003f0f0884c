"""What the page costs when it stays open on a busy mesh: its node's CPU time and memory, and the browser's memory.

    python -m scripts.bench.open_page [--minutes 60] [--every 5] [--chat-seconds 30]

Two agents on loopback hold half of smollm2-135m each. A third one joins and leaves, once in each interval. In headless
Chromium, a person asks a short question every half minute, in a new conversation, and then looks at the other panels. Only
the last conversations are kept, so that what is shown stays the same.

CPU time is that of the agent between answers. Pieces in which this program was suspended do not count. The second agent has no
page, for comparison. The browser's figures are read after a garbage collection, always in the same panel.

Last line: the samples as JSON.
"""

from __future__ import annotations

import argparse
import json
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass

import psutil
from playwright.sync_api import Page, expect, sync_playwright

from meshinfer.system.agent_process import AgentProcessError
from scripts.bench.assets import chromium
from tests.tools.real_agents.agent_group import AgentGroup, AgentGroupError, agent_group
from tests.tools.real_agents.machines import OneMachine
from tests.tools.small_model import small_model_store

QUESTION = "What is the capital of France?"
ANSWER_TOKENS = "24"
PANELS = ("Models", "Activity", "Connect", "Mesh")
CONVERSATIONS = 3
PIECE_SECONDS = 1.0
SUSPENDED_SECONDS = 3.0
"""A piece that takes longer was interrupted."""
ANSWER_MS = 400_000
"""Other measurements may suspend everything here for some minutes."""


@dataclass(frozen=True)
class Sample:
    """The state after some minutes."""

    minutes: float
    cpu_seconds_per_minute: float
    """Of the agent whose page is open, between answers."""
    other_cpu_seconds_per_minute: float
    """Of the agent without a page."""
    rss_mib: float
    other_rss_mib: float
    page_cpu_seconds_per_minute: float
    """Of the page in the browser, with everything that the person does."""
    heap_kib: float
    elements: int
    listeners: int
    answers: int


class Clock:
    """Adds up the CPU time of agents while nobody waits for an answer."""

    def __init__(self, pids: list[int]) -> None:
        self.processes = [psutil.Process(pid) for pid in pids]
        self.restart()

    def restart(self) -> None:
        self.spent = [0.0] * len(self.processes)
        self.seconds = 0.0

    def watch(self, page: Page, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            before, began = self._read(), time.monotonic()
            page.wait_for_timeout(PIECE_SECONDS * 1000)
            passed = time.monotonic() - began
            if passed < SUSPENDED_SECONDS:
                self.seconds += passed
                self.spent = [sum(each) for each in zip(self.spent, self._difference(before), strict=True)]

    def per_minute(self) -> list[float]:
        return [round(60 * spent / self.seconds, 3) for spent in self.spent]

    def _read(self) -> list[float]:
        times = [process.cpu_times() for process in self.processes]
        return [used.user + used.system for used in times]

    def _difference(self, before: list[float]) -> list[float]:
        return [now - then for now, then in zip(self._read(), before, strict=True)]


def converse(page: Page) -> None:
    """Ask one question in a new conversation, and delete the oldest one."""
    panels = page.get_by_role("navigation", name="Panels")
    panels.get_by_role("link", name="Chat").click()
    page.get_by_role("link", name="New chat").click()
    page.get_by_role("group", name="Messages").get_by_text("What would you like to know?").wait_for()
    page.get_by_label("Options").click()
    page.get_by_label("Max output tokens").fill(ANSWER_TOKENS)
    page.get_by_label("Options").click()
    page.get_by_label("Message", exact=True).fill(QUESTION)
    page.keyboard.press("Enter")
    # The speed of a short answer is not shown, but everything else is.
    expect(page.get_by_role("article").last.get_by_text("first token after")).to_be_visible(timeout=ANSWER_MS)
    expect(page.get_by_role("button", name="Send")).to_be_visible(timeout=ANSWER_MS)
    listed = page.get_by_role("navigation", name="Conversations").get_by_role("listitem")
    if listed.count() > CONVERSATIONS:
        listed.last.hover()
        listed.last.get_by_role("button").click()
        expect(listed).to_have_count(CONVERSATIONS)


def look_around(page: Page) -> None:
    for panel in PANELS:
        page.get_by_role("navigation", name="Panels").get_by_role("link", name=panel).click()
        page.locator(f"main.panel-{panel.lower()} h1").wait_for()


class Browser:
    """What the page needs of its browser."""

    def __init__(self, page: Page) -> None:
        self._tools = page.context.new_cdp_session(page)

    @staticmethod
    def cpu_seconds() -> float:
        """CPU time of the processes that draw pages. There is one page."""
        started = psutil.Process().children(recursive=True)
        times = [process.cpu_times() for process in started if "--type=renderer" in process.cmdline()]
        return sum(used.user + used.system for used in times)

    def memory(self) -> tuple[float, int, int]:
        """KiB of the heap, elements and listeners, without garbage."""
        self._tools.send("HeapProfiler.collectGarbage")
        heap = self._tools.send("Runtime.getHeapUsage")["usedSize"]
        counted = self._tools.send("Memory.getDOMCounters")
        return round(heap / 1024, 1), counted["nodes"], counted["jsEventListeners"]


class Visitor:
    """A third agent that joins in the first half of each interval, and leaves in the second."""

    def __init__(self, mesh: AgentGroup[OneMachine], pool: ThreadPoolExecutor, every: float) -> None:
        self._mesh, self._pool, self._every = mesh, pool, every
        self._is_here = False
        self._moving: Future[object] | None = None

    def move(self, seconds: float) -> None:
        """Call this often, with the seconds since the beginning."""
        if self._moving is not None and not self._moving.done():
            return
        should_be_here = 0.2 < seconds / self._every % 1 < 0.7
        if should_be_here != self._is_here:
            self._moving = self._pool.submit(self._join if should_be_here else self._leave)
            self._is_here = should_be_here

    def _join(self) -> None:
        with suppress(AgentProcessError):  # suspended for too long; it comes again in the next interval
            self._mesh.start("visitor")

    def _leave(self) -> None:
        with suppress(AgentGroupError, KeyError):
            self._mesh.leave("visitor")


def measure(
    mesh: AgentGroup[OneMachine], page: Page, minutes: float, every: float, chat_seconds: float
) -> list[Sample]:
    host, other = mesh.live().values()
    clock = Clock([host.process.pid, other.process.pid])
    samples: list[Sample] = []
    began = sampled = time.monotonic()
    browser = Browser(page)
    page_spent, answers = browser.cpu_seconds(), 0
    with ThreadPoolExecutor(1) as pool:
        visitor = Visitor(mesh, pool, every * 60)
        while len(samples) < round(minutes / every):
            asked = time.monotonic()
            visitor.move(asked - began)
            converse(page)
            answers += 1
            look_around(page)
            clock.watch(page, chat_seconds - (time.monotonic() - asked))
            now = time.monotonic()
            if now < sampled + every * 60:
                continue
            spent = browser.cpu_seconds()
            heap, elements, listeners = browser.memory()
            cpu, other_cpu = clock.per_minute()
            rss = [round(process.memory_info().rss / 2**20, 1) for process in clock.processes]
            page_cpu = round(60 * (spent - page_spent) / (now - sampled), 3)
            passed = round((now - began) / 60, 1)
            samples.append(Sample(passed, cpu, other_cpu, rss[0], rss[1], page_cpu, heap, elements, listeners, answers))
            print(samples[-1], flush=True)
            sampled, page_spent = now, spent
            clock.restart()
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--every", type=float, default=5.0, help="minutes between two samples")
    parser.add_argument("--chat-seconds", type=float, default=30.0, help="from one question to the next")
    options = parser.parse_args()
    program = chromium()
    with agent_group(OneMachine, small_model_store(), 2) as mesh, sync_playwright() as playwright:
        mesh.place(mesh.node_ids())
        browser = playwright.chromium.launch(executable_path=program, args=["--disable-background-networking"])
        page = browser.new_page(viewport={"width": 1280, "height": 800})
        page.set_default_timeout(ANSWER_MS)
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto(next(iter(mesh.live().values())).url)
        samples = measure(mesh, page, options.minutes, options.every, options.chat_seconds)
        browser.close()
        print(json.dumps([asdict(sample) for sample in samples]), flush=True)


if __name__ == "__main__":
    main()
