"""Tests of nodeagent/laptop/applications/, through the commands `ps`, `logs` and `tunnel`."""
