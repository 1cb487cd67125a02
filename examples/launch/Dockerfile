# An image of your program, whose arguments are those of `lasgd run`. See docs/how-to/clusters.md.
FROM python:3.14
WORKDIR /app

COPY requirements.txt lasgd-*.whl ./
RUN pip install --no-cache-dir -r requirements.txt ./lasgd-*.whl
COPY . .

EXPOSE 29600
# In this form no shell is in between, so lasgd gets the SIGTERM that stops the container.
ENTRYPOINT ["lasgd", "run"]
