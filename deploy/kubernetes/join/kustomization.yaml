# Nodes that join a run. `bases` and `patchesStrategicMerge` are deprecated, but work in old and new kustomize.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
bases:
  - ../base
patchesStrategicMerge:
  - node.yaml
# First write the invite to this file, on one line. It may be a secret, so git ignores it.
secretGenerator:
  - name: murmura-invite
    files:
      - join=invite.txt
