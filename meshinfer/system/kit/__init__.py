"""The code that installs meshinfer from a *kit*, a folder with everything for an offline installation.

Start with `contents.py`. `extras/kits/` makes kits.

A bare Python imports this package from meshinfer's wheel, so it must import only the standard library and `base`.
"""
