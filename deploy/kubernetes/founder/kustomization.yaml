# The node that starts a run inside the cluster. Install the overlay `train` or `first`, not this.
# `bases` and `patchesStrategicMerge` are deprecated, but work in old and new kustomize.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
bases:
  - ../base
patchesStrategicMerge:
  - node.yaml
  - disruption.yaml
