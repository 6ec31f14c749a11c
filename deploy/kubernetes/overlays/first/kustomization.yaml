# The node that starts a private run from a run file. The others join with its invite.
# `bases` and `patchesStrategicMerge` are deprecated, but work in old and new kustomize.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
bases:
  - ../../founder
nameSuffix: -first
patchesStrategicMerge:
  - node.yaml
# First put the run file in this directory.
configMapGenerator:
  - name: murmura-run
    files:
      - run.toml
