"""Worker processes that compute shares of a learner's batches on the machine's further devices.

    learner (rank 0)                      worker (one per further device)
    a share of the batch  --channel-->
    the parameters        --broadcast->
    computes its own share                computes its share
                          <--channel--    the loss
    the summed gradient   <--reduce---    its gradient

A worker keeps nothing between batches. The optimizer, checkpoints and rounds are the learner's
alone, so they do not depend on the number of devices, and a worker can be replaced at any time.
"""
