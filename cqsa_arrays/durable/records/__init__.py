"""The files in the folder of a job: their names and formats, and how they are read and written."""
