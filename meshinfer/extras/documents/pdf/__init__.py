"""Reads PDF files, which have positioned glyphs but no words, columns or tables.

`pages` opens the file with PDFium, and `glyphs` turns a page's characters into words, with the help of `graphics`.
`columns` puts them into reading
order, and `lines` writes them as text, with `tables` for cells and `right_to_left` for Arabic and Hebrew.

The layout is our own, because those of liteparse, anydoc and pdf_oxide move cells of borderless tables into other columns
and scramble right-to-left text.
"""
