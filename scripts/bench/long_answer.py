"""The page's CPU time for one more word of an answer, at the usual length and at ten times that. Needs Chromium.

    python -m scripts.bench.long_answer

The page's own component draws the message, and the browser lays it out after each word.
"""

from __future__ import annotations

from playwright.sync_api import Page, sync_playwright

from scripts.bench.assets import ROOT, chromium
from scripts.bench.tables import header, row, spread

ORIGIN, LENGTHS, WORDS, ROUNDS = "http://localhost/", (10_000, 100_000), 40, 3
PROSE = (
    "## Step\n\nThis is **one** paragraph with `code`, and enough words for a usual length.\n\n- a point\n- another\n\n"
)
KINDS = {
    "prose": ("content", "", PROSE),
    "one block of code": ("content", "```python\n", "def add(a, b):\n    return a + b  # the sum\n\n"),
    "one list": ("content", "", "- a point with **some** more words in it\n"),
    "unfolded reasoning": ("reasoning", "", PROSE),
}
"""The message's field, the beginning of its text, and the part that repeats."""
_APPEND = """async ([field, pieces]) => {
    const [{ Message }, { html, render }] = await Promise.all([import("/message.js"), import("/html.js")]);
    for (const piece of pieces) {
        window.text = (window.text ?? "") + piece;
        render(html`<${Message} message=${{ role: "assistant", model: "m", content: "", [field]: text }} writing />`, document.body);
        document.querySelector("details")?.setAttribute("open", "");
        void document.body.offsetHeight;
    }
}"""


def word_milliseconds(page: Page, kind: str, length: int) -> list[float]:
    field, beginning, part = KINDS[kind]
    page.goto(ORIGIN)
    tools = page.context.new_cdp_session(page)
    tools.send("Performance.enable", {"timeDomain": "threadTicks"})

    def seconds_after(*pieces: str) -> float:
        page.evaluate(_APPEND, [field, pieces])
        return next(it["value"] for it in tools.send("Performance.getMetrics")["metrics"] if it["name"] == "ThreadTime")

    seconds_after(beginning + part)
    page.wait_for_timeout(2000)  # the modules for Markdown and colours load at their first use
    times = [seconds_after(*[part * (length // len(part) // 10)] * 10)]
    times += (seconds_after(*[" word"] * WORDS) for _ in range(ROUNDS))
    return [1000 * (times[at + 1] - times[at]) / WORDS for at in range(ROUNDS)]


def main() -> None:
    web = ROOT / "meshinfer" / "api" / "web"
    styles = "".join(f'<link rel="stylesheet" href="{file.name}">' for file in web.glob("*.css"))
    header("ms for a word", *(f"{each:,} characters" for each in LENGTHS))
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=chromium()).new_page()
        page.route("**/*", lambda route: route.fulfill(path=web / route.request.url.removeprefix(ORIGIN)))
        page.route(ORIGIN, lambda route: route.fulfill(body=f"<!doctype html>{styles}", content_type="text/html"))
        for kind in KINDS:
            row(kind, *(spread(word_milliseconds(page, kind, each)) for each in LENGTHS))


if __name__ == "__main__":
    main()
