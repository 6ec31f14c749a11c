# It announces a DNS name, so that the invite survives a new pod address. The overlays add the suffix `-first`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  replicas: 1
  template:
    spec:
      containers:
        - name: murmura
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: MURMURA_ANNOUNCE
              value: /dns4/murmura-first-0.murmura-first.$(NAMESPACE).svc.cluster.local/tcp/4001
