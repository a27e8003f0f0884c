"""Answers appear as the model meant them."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest
from playwright.sync_api import expect

from tests.tools.backend import Script

DRAW = """async (texts) => {
    const module = (name) => import(new URL(name, document.querySelector("script").src));
    const [{ Markdown }, { html, render }] = await Promise.all([module("markdown.js"), module("html.js")]);
    return texts.map((text) => {
        const place = document.createElement("div");
        render(html`<${Markdown} text=${text} />`, place);
        return place.firstChild.innerHTML;
    });
}"""
"""The HTML of texts. A formula is still its source, in a `span`."""

SHOWN = {
    "3~5 days, or 7~9 days; ~~gone~~": "<p>3~5 days, or 7~9 days; <del>gone</del></p>",
    "2*3*4, 2**10 and 3**2, *so*": "<p>2*3*4, 2**10 and 3**2, <em>so</em></p>",
    "&rarr; &#8364; &amp;lt; AT&T `&rarr;`": "<p>→ € &amp;lt; AT&amp;T <code>&amp;rarr;</code></p>",
    "| a |\n|---|\n| 1<br>2<b> |": "<div><table><thead><tr><th>a</th></tr></thead><tbody><tr><td>1<br>2&lt;b&gt;</td></tr></tbody></table></div>",
    "|a|b|\n|-|-|\n| $P(A|B)$ | $5 |\n|$5|$6|": "<div><table><thead><tr><th>a</th><th>b</th></tr></thead><tbody>"
    "<tr><td><span>P(A|B)</span></td><td>$5</td></tr><tr><td>$5</td><td>$6</td></tr></tbody></table></div>",
    "Use <br> or List<T>": "<p>Use &lt;br&gt; or List&lt;T&gt;</p>",
    "<script>\n*a*\n</script>": "<p>&lt;script&gt;\n*a*\n&lt;/script&gt;</p>",
    "Yes[^n] ^[a-z]\n\n[^n]: A *note*.": "<p>Yes<sup>[n]</sup> ^[a-z]</p><div><span>[n]</span><div><p>A <em>note</em>.</p></div></div>",
    "[a][x]\n\n[x]: https://a.org\n[Note]: unused": '<p><a href="https://a.org">a</a></p><p>[Note]: unused</p>',
    "0. a\n1. b": '<ol start="0"><li>a</li><li>b</li></ol>',
    "1. a": '<ol start="1"><li>a</li></ol>',
    "(www.a.org/b_(c))": '<p>(<a href="http://www.a.org/b_(c)">www.a.org/b_(c)</a>)</p>',
    "- [x] a": "<ul><li><input> a</li></ul>",
    "main.py www.a.org": '<p>main.py <a href="http://www.a.org">www.a.org</a></p>',
    "![a](https://a.org/a.png)": '<p><a href="https://a.org/a.png">image: a</a></p>',
    "[a](javascript&#58;alert(1)) [b](data:text/html,x)": "<p>a b</p>",
    "$ x + y $ and $a_1*b_1*c$": "<p><span>x + y</span> and <span>a_1*b_1*c</span></p>",
    "5 $ + 6 $, $5-$10, $ cd $ \\[1\\]": "<p>5 $ + 6 $, $5-$10, $ cd $ [1]</p>",
    "So\n\\begin{align*}\na &= 1 \\\\\n- b\n\\end{align*}": "<p>So</p><span>\\begin{align*}\na &amp;= 1 \\\\\n- b\n\\end{align*}</span>",
    "- $$\n  a\n  =\n  $$": "<ul><li><span>a\n=</span></li></ul>",
    "```math\nx\n```": "<span>x\n</span>",
}


def test_markdown_keeps_its_meaning(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    with open_page(start_node()) as page:
        drawn = page.evaluate(DRAW, list(SHOWN))
    plain = [re.sub(r' (?!href|start)[\w-]+="[^"]*"', "", each) for each in drawn]
    assert dict(zip(SHOWN, plain, strict=True)) == SHOWN
    assert 'scope=""' not in "".join(drawn)
    assert 'aria-label="Done"' in "".join(drawn)


def test_environments_are_drawn_and_nothing_is_fetched(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node, fetched = start_node(), list[str]()
    formulas = "\\begin{equation}\nx = 1\n\\end{equation}\n\n$$\\begin{aligned} a &= 1 \\\\ b &= 2 \\end{aligned}$$"
    node.backend.script = Script(answer=f'{formulas}\n\n![a]({node.url}/secret) <img src="{node.url}/secret">')
    with open_page(node) as page:
        page.context.on("request", listener := lambda request: fetched.append(request.url))
        page.get_by_role("button", name="Plan a week").click()
        expect(page.get_by_text("first token after")).to_be_visible()
        expect(page.get_by_role("button", name="Send")).to_be_visible()
        expect(page.locator("math")).to_have_count(2)
        page.context.remove_listener("request", listener)
    assert fetched
    assert not [each for each in fetched if "secret" in each]


GROW = """async (text) => {
    const module = (name) => import(new URL(name, document.querySelector("script").src));
    const [{ Markdown }, { html, render }] = await Promise.all([module("markdown.js"), module("html.js")]);
    const parser = Object.getPrototypeOf((await module("vendor/markdown-it.js")).default());
    const [place, parse] = [document.createElement("div"), parser.parse];
    let longest = 0;
    parser.parse = function (source, found) {
        longest = Math.max(longest, source.length);
        return parse.call(this, source, found);
    };
    for (let end = 1; end < text.length + 13; end += 13) render(html`<${Markdown} text=${text.slice(0, end)} isGrowing />`, place);
    const grown = [longest, place.firstChild.innerHTML];
    render(html`<${Markdown} text=${`${text}[x]: https://a.org`} />`, place);
    return [...grown, place.querySelectorAll("a").length];
}"""


def test_only_the_tail_of_a_growing_answer_is_parsed(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    text = "Title\r\n===\n\nSee [a][x].\n\n1. one\n\n2. two\n\n```\na\n\nb\n```\n\n|a|\n|-|\n|1|\n\n" * 100
    with open_page(start_node()) as page:
        longest, grown, links = page.evaluate(GROW, text)
        assert [grown] == page.evaluate(DRAW, [text])
    assert longest < len(text) / 5
    assert links == 100


@pytest.mark.ci
def test_long_code_is_coloured_in_parts_and_stays_whole(start_node: Callable[..., Any], open_page: Callable[..., Any]):
    node, code = start_node(), 'def f():\n    """a\n\n    def\n    """\n\n' * 80 + "f()"
    node.backend.script = Script(answer=f"```python\n{code}\n```")
    with open_page(node) as page:
        page.get_by_label("Message", exact=True).fill("Go")
        page.keyboard.press("Enter")
        expect(page.get_by_role("article").last.get_by_role("button", name="Try again")).to_be_visible()
        expect(page.locator("pre .code-keyword")).to_have_count(80)
        expect(page.locator("pre .lines")).to_have_count(1)
        assert (
            page.locator("pre").evaluate("pre => (getSelection().selectAllChildren(pre), `${getSelection()}`)") == code
        )
