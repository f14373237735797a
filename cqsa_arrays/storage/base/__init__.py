"""Types, layouts, boxes and raw files. Nothing here knows a format or a library of arrays."""
