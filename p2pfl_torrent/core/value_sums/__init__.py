"""``Peer.sum``: exact sums of the members' named values, apart from the model.

One member, the lead, collects the values and sends the result to all. docs/specs/sums.md specifies
it. Read the modules in this order::

    places       numbers the sums of each stage of the program
    origins      tells two calls apart
    messages     the messages and their encoding
    exact        values as integers of 192 bits, and back
    masking      hides each owner's values under secure sums; privacy rests on this
    matching     which offers belong to one sum, and which result belongs to a call
    attendance   who calls, who leads, and how long the lead waits
    call         one call at one member: as owner, and as lead
    stage_sums   which finished sums of a stage no call has claimed yet
    warnings     the errors and warnings about an unexpected result
    value_sums   all calls of a peer, and their stored results
"""
