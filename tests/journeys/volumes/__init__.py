"""The journey of databases that lose their machines, miss a disk, move and are renamed."""
