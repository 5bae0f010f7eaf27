"""Completes a plan with the settings that let new tasks take over without an outage.

The nodes are asked only about the services that get new tasks, so this follows the plan.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.laptop.deploy.complete.image_lookup import ImageLookup
from nodeagent.laptop.deploy.plan.first_checks import with_first_checks
from nodeagent.laptop.deploy.plan.plan import Plan
from nodeagent.laptop.deploy.plan.service_plan import ServiceChange
from nodeagent.laptop.deploy.plan.update_order import Update, choose_orders, with_same_order
from nodeagent.laptop.deploy.target import DeployTarget


def with_added_settings(plan: Plan, images: ImageLookup, target: DeployTarget) -> Plan:
    """Raises HostError."""
    changes = {each.name: each for each in plan.services}
    starting = [each.name for each in plan.services if each.has_only_new_tasks]
    for name, image in images.examined(starting, plan.seen.swarm).items():
        changes[name] = replace(changes[name], spec=with_first_checks(changes[name].spec, image))
    restarting = []
    for change in list(changes.values()):
        if change.action != "update" or change.service.is_job:
            continue
        if change.restarted:
            restarting.append(_update_of(change, plan))
        else:
            changes[change.name] = replace(change, spec=with_same_order(_update_of(change, plan)))
    for update in choose_orders(restarting, plan.seen.swarm, target):
        name = update.present.name
        changes[name] = replace(changes[name], spec=update.spec, outage=update.outage)
    return replace(plan, services=list(changes.values()))


def _update_of(change: ServiceChange, plan: Plan) -> Update:
    assert change.present is not None
    image = plan.seen.images[change.name].contents
    is_on_host = any(each.network_id == "host" for each in change.wanted.service.networks)
    return Update(change.present, change.spec, image.volumes if image else (), is_on_host)
