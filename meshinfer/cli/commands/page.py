"""`meshinfer page`: prints a link that signs a browser in as the owner."""

from __future__ import annotations

from meshinfer.base.errors import Refused
from meshinfer.base.pasted import bare_key
from meshinfer.cli.agents.agent_lookup import agent_url
from meshinfer.cli.options import HomeOption, home_or_default
from meshinfer.transport.home_secret import secret_for

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def page(home: HomeOption = None) -> None:
    """Print a link to the web page that signs one browser in as the owner, within an hour."""
    from meshinfer.cli.agents.background import api_key_of
    from meshinfer.cli.agents.up_output import print_sign_in_link

    place = home_or_default(home)
    url = agent_url(None, place)
    if not (key := bare_key(api_key_of(place)) or secret_for(url)):
        raise Refused(
            f"the agent's secret in {place} is missing or unusable", do="run `meshinfer restart` for a new one"
        )
    print_sign_in_link(url, key)
