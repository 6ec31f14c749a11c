# The other overlays' budget covers this pod, too; with two, nothing could be evicted.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: murmura
$patch: delete
