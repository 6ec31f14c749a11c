"""The `collective` demo: four peers train a language model, syncing rarely; one dies, one joins.

| module | purpose |
|---|---|
| plan | the run and its fault schedule |
| cluster | node snapshots |
| scenario | the main scenario |
| baseline | validates models, and trains one process on as many tokens |
| figures | the metrics and their bounds |
| attacked | a variant with eight peers in a verified run, some of them Byzantine |
| attacker | a Byzantine node |
"""
