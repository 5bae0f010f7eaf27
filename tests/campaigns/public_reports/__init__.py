"""`diagnose` on the problems that users of Swarm have reported in public.

The reports were collected in four sets, each without regard to what `diagnose` could find;
docs/benchmarks.md has a result of their first runs. Sets 3 and 4 are the first twelve reports
that varied searches found whose cause is established, is new, and can be reproduced in the lab.

Each report keeps its cause, with busybox in place of the application, and a restart of the Engine
in place of a reboot. The right answers and their words are model-labelled.
"""
