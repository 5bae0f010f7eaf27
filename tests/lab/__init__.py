"""The lab: whole machines to test on, booted on one box.

    rig/         boots machines: their network, images and disks. Begin with rig/lab.py.
    clusters/    the clusters on which tests begin. Begin with clusters/cluster.py.
    standins/    what lies outside a cluster: a provider, registries, package sources, a laptop
    in_machine/  programs that tests copy into a machine and run there
    observers/   ways to ask running machines about their state, and to wait until it changes
    scenarios/   what a journey and a campaign share about one subject, such as backups or drains
    faults/      what is broken on purpose, to see what `nodeagent diagnose` finds
    bench/       measurements: `make bench`, `make tried`, and those that campaigns record

record_samples.py records what a release stores, for tests/data/releases.

The tests themselves are in tests/journeys and tests/campaigns.
"""
