"""The reports that commands print, as text and as JSON, on a node and on your computer."""
