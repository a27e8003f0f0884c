"""What a laptop runs to install from a kit. Start with `contents.py`. `cli/share/kit/` makes kits.

A bare Python imports this package from meshinfer's wheel, so it must import only the standard library and `base`.
"""
