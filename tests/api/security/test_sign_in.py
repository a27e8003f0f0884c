"""`api.security.sign_in`: cookies and one-time links for the page."""

from __future__ import annotations

import pytest
from starlette.datastructures import Headers

from meshinfer.api.security.auth import Guard
from meshinfer.api.security.sign_in import COOKIE_SECONDS, LINK_SECONDS, SignInCookies
from meshinfer.config import Settings


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


def _headers(cookies: SignInCookies, cookie: str, **others: str) -> Headers:
    return Headers({"cookie": f"other=1; {cookies.cookie_name}={cookie}", **others})


def test_a_cookie_outlives_a_restart_but_not_its_time_or_the_key():
    clock = Clock()
    cookies, restarted, new_key = (SignInCookies(key, clock) for key in ("key", "key", "another"))
    cookie = cookies.new_cookie()
    assert restarted.is_signed_in(_headers(cookies, cookie))
    assert not new_key.is_signed_in(_headers(new_key, cookie))
    clock.now += COOKIE_SECONDS
    assert not cookies.is_signed_in(_headers(cookies, cookie))


@pytest.mark.parametrize("cookie", ["", ".", "1.2.3.4", "9999999999.9999.ab.", "ü"])
def test_an_invented_cookie_is_refused(cookie: str):
    cookies = SignInCookies("key")
    assert not cookies.is_signed_in(_headers(cookies, cookie))


def test_a_link_works_once_and_for_an_hour():
    clock = Clock()
    cookies = SignInCookies("key", clock)
    link, late = cookies.new_link(), cookies.new_link()
    assert [cookies.use_link(link), cookies.use_link(link)] == [True, False]
    assert not cookies.use_link(cookies.new_cookie())
    assert not cookies.is_signed_in(_headers(cookies, late))
    clock.now += LINK_SECONDS
    assert not cookies.use_link(late)


def test_a_link_ends_with_its_agent():
    clock = Clock()
    link = SignInCookies("key", clock).new_link()
    clock.now += 1
    assert not SignInCookies("key", clock).use_link(link)


@pytest.mark.parametrize(
    ("site", "code"), [("same-origin", "open"), ("same-site", "invalid_api_key"), ("cross-site", "invalid_api_key")]
)
def test_a_cookie_counts_only_for_requests_of_the_page_itself(site: str, code: str):
    async def app(scope: object, receive: object, send: object) -> None: ...

    guard = Guard(app, Settings(api_key="key"), lambda: "id")
    cookies = SignInCookies("key")
    headers = _headers(cookies, cookies.new_cookie(), **{"host": "localhost", "sec-fetch-site": site})
    objection = guard.objection(headers, "/v1/models")
    assert (objection.code if objection else "open") == code
