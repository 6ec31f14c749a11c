# The node that runs `murmura train` on your data. The others join with its invite.
# `bases` and `patchesStrategicMerge` are deprecated, but work in old and new kustomize.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
bases:
  - ../../founder
nameSuffix: -first
patchesStrategicMerge:
  - node.yaml
