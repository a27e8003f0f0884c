"""Installs llama.cpp in the build that suits this machine, and the other extras. `command` is `meshinfer engine`."""
