"""The commands. Each reads options, sends requests and displays the result. `status` is a typical one."""
