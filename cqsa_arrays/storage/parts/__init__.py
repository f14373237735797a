"""Arrays that consist of parts: the files of a pattern or a list, and the sources of a virtual dataset."""
