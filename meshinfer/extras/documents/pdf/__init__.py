"""Reads PDF files, which have positioned glyphs but no words, columns or tables. Start with `pages.py`.

A table becomes Markdown only if its cells are drawn, or its rows and columns are plain. Any other keeps its positions as
text, which claims no structure. So a misread table needs a stricter condition, never a rule that guesses its cells.

pages                      opens the file with PDFium, and collects the notices
glyphs, graphics, words    a page's characters as words, and its rules
columns                    the reading order
lines, right_to_left       the text, also in Arabic and Hebrew
frames, framed, grids      tables whose cells are drawn
ruled                      sets tables between horizontal rules apart from the text beside them
spaced, tables             tables whose cells only stand apart, and when they are plain
layout                     text that keeps its positions

The code is our own, because liteparse, anydoc and pdf_oxide move cells of borderless tables into other columns and
scramble right-to-left text.
"""
