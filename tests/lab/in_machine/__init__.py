"""Programs that tests copy into a machine and run there. They import nothing of `tests`."""
