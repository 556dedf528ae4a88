FROM busybox AS site
ARG GREETING
COPY page.html /
RUN sed "s/GREETING/$GREETING/" /page.html > /index.html

FROM busybox
COPY --from=site /index.html /srv/
CMD ["httpd", "-f", "-h", "/srv"]
