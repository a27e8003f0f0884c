"""Whether a placement gets a draft model, an MTP head or a vision encoder. Read `auto_draft` first."""
