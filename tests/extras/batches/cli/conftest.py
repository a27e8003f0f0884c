"""The fixtures of the command line, for these commands too."""

from tests.cli.conftest import agent, commands_built_once, own_data_directory, unused_url  # noqa: F401
