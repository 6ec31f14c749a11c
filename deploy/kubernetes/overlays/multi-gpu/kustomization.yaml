# `bases` and `patchesStrategicMerge` are deprecated, but work in old and new kustomize.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
bases:
  - ../gpu
patchesStrategicMerge:
  - node.yaml
