"""`meshinfer batch`: one prompt for each row of a table or file of a folder, through the Files and Batches API. Start with `command.py`.

inputs, template, schema             the files, the prompt with its placeholders, and the JSON schema
validation                           the other options, and the name of the output
tables, *_table                      read the rows, and write them again with results
header, cells                        a table's header, and a response as a cell
csv_doubts, edge_rows                signs of wrongly split cells, and rows that are no data
folder                               a folder's documents, or several files, as rows
mesh                                 the agent, its model, and the request that all rows share
preview                              show what will be sent, stop at a doubt, and try the first rows
jobs                                 what this machine remembers until the results are collected
submission, waiting, results         upload the requests, follow them, and merge the results
collection                           all that happens after the upload, with its messages
"""
