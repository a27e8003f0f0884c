"""Reads PDF files, which have positioned glyphs but no words, columns or tables. Start with `pages.py`.

pages                      opens the file with PDFium, and collects the notices
glyphs, graphics, words    a page's characters as words, and its rules
columns                    the reading order
lines, right_to_left       the text, also in Arabic and Hebrew
frames, framed, grids      tables whose cells are drawn
charts                     the labels of charts, which are no table
captions                   whether text belongs to a table or a figure
ruled                      tables between horizontal rules
statements                 financial statements, with labels on the left and amounts on the right
spaced, extents, headers   tables whose cells only stand apart
tables, doubts             columns and rows, and the signs that they are wrong

The layout is our own, because those of liteparse, anydoc and pdf_oxide move cells of borderless tables into other columns
and scramble right-to-left text. pdfplumber and Camelot read fewer tables of the ICDAR 2013 competition rightly.
"""
