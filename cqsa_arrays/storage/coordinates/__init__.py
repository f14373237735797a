"""The coordinates that an output file gets from its inputs. They are read and written block by block."""
