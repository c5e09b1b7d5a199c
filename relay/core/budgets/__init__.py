"""A budget for each user, so that none can use up what the users of a realm share.

    budgets     decides which sessions have a budget, and charges their requests
    storage     what one user has stored in the last hour
    calls       one user's unanswered calls
    backlogs    what one user adds to the send queue of a slow client
    refusals    reports the users who are refused most

No store knows who has written what. Instead, a rate multiplied by a lifetime gives a quota: a user may add only so much
per hour, and what they add expires. Last values never expire, so users may set them only under names that they cannot
choose. Each process keeps its own counts, in memory.

A session that has a budget is called *metered*. ``relay.core.queues.shares`` divides a single queue among such senders.
"""
