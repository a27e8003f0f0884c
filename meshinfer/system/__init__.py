"""All that depends on the operating system. Other packages call this one, so a port changes only these files.

Read `host` first, which tells the systems apart, then `processes` and `files`. `hardware` measures the machine,
`network` has sockets and firewalls, `native` serves the engines' libraries, and `windows` has the Windows API's calls.
"""
