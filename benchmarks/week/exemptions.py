"""Every case in which a check accepts what would otherwise be a failure, with its reason.

The report counts the weeks in which each has applied. A stall is excused without waiting for it,
so those counts include nodes that would have continued.
"""

from __future__ import annotations

import enum


@enum.unique
class Exemption(enum.Enum):
    # A node may stand still, if its status says why.
    NOT_JOINED = "No member has given the node the run, or a model to train."
    AMENDMENT_SPREADING = "Steps before and after an amendment neither combine nor compare."
    FULL_DISK = "Data, votes and results must be stored before the node can continue."
    SHARDS_UNAVAILABLE = "No reachable drive has the whole corpus."
    ONLY_RESERVE = (
        "The reserve has no current model, and takes over only on command or by failover."
    )
    EXCLUSION = "A ban or an allowlist is meant to keep members and their work apart."
    TOO_FEW_HOSTS = "The reachable members that are not suspended cannot hold the split model."
    PART_UNAVAILABLE = "Only absent members have a stage, its base weights or an expert."
    AWAITS_FORCE = "Members are absent, and only an operator knows whether they will return."
    UNDECIDED_ACCUSATION = "No third member has confirmed it, and one accuser suspends no host."

    # A node may lag, or lose work without a full warning.
    STANDBY = "A member on standby follows the model only occasionally."
    UNKNOWN_LEADER = "The further model of a node that never trained with this one is not trusted."
    STOPPED_BEFORE_WARNING = "The node has stopped before its status could be read."
    LOSS_OF_UNKNOWN_SIZE = "Only the missing host knows how far its expert had come."
    ALONE_AFTER_RESTORE = "Only the other members know what an author has decided since its backup."

    # A node may lack a result, or have another one.
    NO_BASE_MODEL = "A node cannot check or export an expert before it has loaded the base model."
    DAMAGED_BASE = "The node has not run long enough to fetch its damaged base model, and says so."
    STEPS_UNDONE = "Audits have undone every step that the node stores."
    JOB_ON_FULL_DISK = "The job has exported the model, but had no room for the others' parts."
    BEST_MODEL = "`train` and `join` save an earlier checkpoint if it is clearly better."

    # The result is not compared with the undisturbed one, or only by its loss.
    AMENDED = "An amendment changes the training, so only the loss compares."
    SUBTLE_FAULT = "Audits miss small faults, and those that end before they are confirmed."
    MARKED_UNCHECKED = "The export lists every step of the faulty host as unchecked."
    FAULTY_AUTHOR = "A routed expert is its author's own work, which no other member checks."
    NO_RESULT = "The team's next run has displaced this one, or all experts are withdrawn."
