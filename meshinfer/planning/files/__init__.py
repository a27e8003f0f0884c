"""Model files: which nodes have which layers, and what to download in which form. Read `downloads` first."""
